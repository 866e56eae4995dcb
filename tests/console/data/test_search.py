"""What a search reads next, and what it leaves for the next one."""

from datetime import UTC, datetime, timedelta

import pytest

from magnetar.client import MessageId
from magnetar.console.data.decoding import SHOWN_BYTES_MAX, decoded
from magnetar.console.data.filter import Filter
from magnetar.console.data.search import SHOWN_MAX, WINDOW_BYTES, FoundMessage, Left, Range, Search, left_of

BYTES_MAX = 64 << 20
WHOLE: Left = {1: Range(100, 1100), 2: Range(0, 30), 3: Range(5, 5)}
EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


def found(shard: int, offset: int) -> FoundMessage:
    """Both shards get a message each second."""
    return FoundMessage(MessageId(shard, offset), EPOCH + timedelta(seconds=offset), None, b"", 0, {})


def step(search: Search, matches: int = 1) -> Search:
    """Reads the next windows; every so many messages match."""
    windows = search.windows(lambda _: 10, 50_000, BYTES_MAX)
    hits = [found(shard, n) for shard, window in windows.items() for n in range(*window) if n % matches == 0]
    return search.after(windows, hits)


@pytest.mark.parametrize("is_backward", [True, False])
@pytest.mark.parametrize("matches", [1, 7, 400])
def test_searches_that_go_on_find_each_message_once(is_backward: bool, matches: int) -> None:
    left, seen = WHOLE, []
    while True:
        search = Search(left, is_backward)
        while not search.is_over:
            search = step(search, matches)
        search = search.shown()
        assert len(search.found) <= SHOWN_MAX
        times = [one.time for one in search.found]
        assert times == sorted(times, reverse=is_backward)
        seen += [one.id for one in search.found]
        if not search.rest():
            break
        left = left_of(WHOLE, search.rest(), is_backward=is_backward)
    wanted = [MessageId(shard, n) for shard, whole in WHOLE.items() for n in range(*whole) if n % matches == 0]
    assert sorted(seen, key=str) == sorted(wanted, key=str)


def test_large_messages_are_read_a_few_at_a_time() -> None:
    search = Search(WHOLE, is_backward=True)
    assert search.windows(lambda _: WINDOW_BYTES // 3, 50_000, BYTES_MAX) == {1: Range(1097, 1100), 2: Range(27, 30)}
    assert search.windows(lambda _: WINDOW_BYTES * 9, 50_000, BYTES_MAX) == {1: Range(1099, 1100), 2: Range(29, 30)}
    assert search.smaller().windows(lambda _: 1, 50_000, BYTES_MAX) == {1: Range(1094, 1100), 2: Range(24, 30)}
    assert search.windows(lambda _: 1, 4, BYTES_MAX) == {1: Range(1098, 1100), 2: Range(28, 30)}
    assert search.windows(lambda _: 1_000, 50_000, 4_000) == {1: Range(1098, 1100), 2: Range(28, 30)}


@pytest.mark.parametrize("rest", ["1", "1:-4", "1:2,", "1:2;3:4", "x:1", "1:" + "9" * 30])
def test_a_place_that_no_search_gave_is_refused(rest: str) -> None:
    with pytest.raises(ValueError, match="start a new search"):
        left_of(WHOLE, rest, is_backward=True)


def test_a_text_is_found_although_json_has_escaped_it() -> None:
    payload = rb'{"name": "Zo\u00eb \ud83d\ude00"}'
    assert [Filter(contains=text).has_text(payload) for text in ("Zoë", "😀", "Zoé")] == [True, True, False]


def test_a_filter_takes_keys_and_texts_as_they_are() -> None:
    assert Filter().has_key(None)
    assert Filter().has_text(b"")
    assert Filter(contains="é").has_text("café".encode())
    assert not Filter("a").has_key(None)
    assert not Filter(contains="\ud800").has_text(b"")
    assert [Filter(contains="20", is_hex=is_hex).has_text(b"a b") for is_hex in (False, True)] == [False, True]
    assert Filter(contains='"n": 1').has_text(b"\0\2", b'{"n":1}')


@pytest.mark.parametrize(
    ("payload", "wanted", "text", "note"),
    [
        (b'{"a":[1,"\xc3\xa9"]}', "auto", '{\n  "a": [\n    1,\n    "é"\n  ]\n}', ""),
        (b"{no json", "auto", "{no json", ""),
        (b"{no json", "json", "{no json", "not JSON, shown as text"),
        (b'{"a":1}', "utf-8", '{"a":1}', ""),
        (b"\xff\x00", "auto", "ff 00", "not UTF-8, shown as hex"),
        (b"ab", "hex", "61 62", ""),
        (b"", "auto", "", ""),
        (b"[" * 4000, "auto", "[" * 4000, ""),
        ("é".encode() * 4096, "auto", "é" * (SHOWN_BYTES_MAX // 2), "showing the first 4,096 of 8,192 bytes"),
        (
            b"x" + "é".encode() * 4096,
            "auto",
            "x" + "é" * (SHOWN_BYTES_MAX // 2 - 1),
            "showing the first 4,096 of 8,193 bytes",
        ),
    ],
    ids=range(10),
)
def test_a_payload_is_shown_as_what_it_is(payload: bytes, wanted: str, text: str, note: str) -> None:
    shown = decoded(payload, wanted)
    assert (shown.text, shown.note) == (text, note)
