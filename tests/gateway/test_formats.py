"""Request bodies, queries, receipts and positions, and one message through a gateway in front of a real broker."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import InvalidArgument, MessageId, MessageTooLarge
from magnetar.gateway.core.positions import position_before, positions_after, start_of
from magnetar.gateway.core.receipts import Receipt, Subscription, parse_receipts
from magnetar.gateway.http.bodies import messages_in, receipts_in
from magnetar.gateway.http.exchange import json_text
from magnetar.gateway.http.parameters import PUBLISH, PULL, parse_query
from testing.broker_fixtures import broker, cluster  # noqa: F401
from testing.gateway_world import gateway_for, ok


def lines(body, query=b""):
    return messages_in(body, "Application/JSONL; charset=utf-8", parse_query(query, PUBLISH))


async def test_a_published_message_is_pulled_and_acknowledged(broker):  # noqa: F811
    async with gateway_for(f"127.0.0.1:{broker.port}", "orders") as gateway:
        [id] = await gateway.publish(b"hello")
        [message] = await gateway.pull()
        assert (message["id"], message["payload"]) == (id, "hello")
        ok(await gateway.on_queue("ack", message))


def test_lines_are_published_unchanged_however_the_file_was_saved():
    payloads = [b'{"price": 1.10, "id": 12345678901234567890123}', '  "a\u2028b"'.encode()]
    assert lines(b"\xef\xbb\xbf" + payloads[0] + b"\r\n\r\n" + payloads[1]).payloads == payloads


@pytest.mark.parametrize(
    ("body", "query", "problem"),
    [
        (b'{\n"a": 1\n}', b"", "line 1 is not JSON"),
        (b'1\n"\xff"', b"", "line 2 is not JSON"),
        (b"1 2", b"", "line 1 is not JSON"),
        (b'1\n{"price": NaN}', b"", "line 2: JSON has no NaN"),
        (b'{"id": 1, "price": -Infinity}', b"key_field=id", "line 1: JSON has no -Infinity"),
        pytest.param(b"1\n" + b"[" * 100_000 + b"]" * 100_000, b"", "line 2 has too many levels", id="nested"),
        (b"\n \n", b"", "no messages"),
        (b'{"id": 1}\n{"id": 1.5}', b"key_field=id", "line 2: the key field"),
        (b'{"id": "\\ud800"}', b"key_field=id", "line 1"),
        (b'{"payload": {"a": 1}}', b"envelope=true", "as a string"),
        (b'{"payload": "a", "kee": "b"}', b"envelope=true", "some of the fields"),
        (b'{"payload_base64": "a b"}', b"envelope=true", "not base64"),
        (b'{"payload": "", "properties": {"a": 1}}', b"envelope=true", "values are strings"),
        (b'{"payload": "", "properties_base64": {"a": "a b"}}', b"envelope=true", "values are base64"),
        (b'{"payload": "", "properties_base64": {"a": 1}}', b"envelope=true", "values are base64"),
        (b'{"payload": "", "properties_base64": ["a"]}', b"envelope=true", "values are base64"),
        (b'{"payload": "", "key": "a", "deleted": true}', b"envelope=true", "cannot publish a tombstone"),
        (b"1", b"sequnce=1", "unknown query parameter"),
        (b"1", b"key=%ff", "UTF-8"),
        (b"1", b"key=a&key=b", "only once"),
        (b"1", b"sequence=1.0", "an integer"),
        (b"1", b"property=colour", "NAME=VALUE"),
        (b"1", b"event_time=2026-12-20T13:00:00+01:00", "%2B"),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_input_that_would_be_changed_or_ignored_is_refused(body, query, problem):
    with pytest.raises(InvalidArgument, match=problem):
        lines(body, query)


@pytest.mark.parametrize("name", ["jsonl", "x-jsonl", "ndjson", "x-ndjson", "jsonlines", "x-jsonlines", "json-lines"])
def test_each_common_media_type_of_json_lines_is_recognized(name):
    assert messages_in(b"1\n2", f"application/{name}", parse_query(b"", PUBLISH)).payloads == [b"1", b"2"]


def test_a_body_has_a_limited_number_of_lines():
    assert len(lines(b"1\n" * 10_000).payloads) == 10_000
    with pytest.raises(MessageTooLarge):
        lines(b"1\n" * 10_001)


@pytest.mark.parametrize("text", [b"wait=nan", b"wait=-1", b"wait=1e999", b"visibility_timeout=0", b"max_messages=0"])
def test_numbers_have_limits(text):
    with pytest.raises(InvalidArgument, match="must be"):
        parse_query(text, PULL)


@pytest.mark.parametrize("value", [[], {"receipts": "a"}, {"receipts": [1]}, {"receipts": [], "delay": 5}])
def test_a_body_with_receipts_has_nothing_else(value):
    with pytest.raises(InvalidArgument):
        receipts_in(json.dumps(value).encode())


def test_a_receipt_is_valid_only_unchanged_and_for_its_subscription():
    mailer, delivery = Subscription("", "a/b/orders", "mailer"), Receipt(3, 1200, 1)
    receipt, short = delivery.text(mailer), "3.1200.ab12.e6993c41"
    assert parse_receipts([receipt, short], mailer) == ({delivery: receipt}, [short])
    for text, subscription in (receipt, mailer._replace(name="audit")), (receipt.replace("1200", "1201"), mailer):
        with pytest.raises(InvalidArgument):
            parse_receipts([text], subscription)


def test_a_position_lists_a_split_shard_until_it_has_been_read():
    ids = [MessageId(1, 8), MessageId(1, 9), MessageId(2, 10)]
    assert positions_after(ids, {2: 11, 3: 10}) == ["p1_9.2_10.3_10", "p2_10.3_10", "p2_11.3_10"]


@given(st.dictionaries(st.integers(0, 10**9), st.integers(0, 10**17), min_size=1, max_size=4))
def test_a_position_is_parsed_to_its_offsets(offsets):
    assert start_of(position_before([], offsets)) == offsets


def test_json_stays_on_one_line_for_clients_that_split_at_unicode_separators():
    text = "a\x85b\u2028c\\\u2029"
    assert list(map(json.loads, json_text(text).splitlines())) == [text]
