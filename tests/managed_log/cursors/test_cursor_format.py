"""The stored form of cursors: golden bytes, and damage that is named."""

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyroaring import BitMap64

from magnetar.managed_log.cursors.codec import DamagedCursorEntry, encode_changes, encode_part, replay_entry
from magnetar.managed_log.cursors.cursor import (
    PART_BYTES_MAX,
    RANGE_MESSAGES_MAX,
    CursorAcked,
    CursorChange,
    CursorCreated,
    CursorDeleted,
    CursorPiece,
    CursorReplay,
    CursorSeeked,
    CursorTable,
    SnapshotPart,
)
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from magnetar.metadata.model.records import SubscriptionType
from magnetar.v1 import cursor_pb2

CHANGES: list[CursorChange] = [
    CursorCreated("audit", 7, SubscriptionType.STREAM, 1000),
    CursorAcked("audit", 1010, ((1012, 1015), (1300, 1301))),
    CursorSeeked("audit", 5),
    CursorDeleted("audit"),
]
PART = SnapshotPart(3, 0, 2, (CursorPiece("audit", 7, SubscriptionType.QUEUE, 9),), (b"chunk",), 12)


def test_changes_have_these_bytes() -> None:
    (payload,) = encode_changes(CHANGES)
    assert payload.hex() == (
        "0a3e"  # delta
        "0a100a0561756469741207"
        "0807"
        "1001"
        "18e807"  # created: id 7, type STREAM, floor 1000
        "0a140a056175646974220b"
        "08f2071206f407039d0201"  # acked: floor, ranges against 0
        "0a090a0561756469742805"  # seeked to 5
        "0a090a0561756469741801"  # deleted
    ).replace(" ", "")


def test_a_snapshot_part_has_these_bytes() -> None:
    assert encode_part(PART).hex() == (
        "121c"  # snapshot
        "0803"
        "1802"  # id 3, part 0 of 2
        "220d0a05617564697410071802"
        "2009"  # cursor
        "2a056368756e6b"
        "300c"  # producers and what they cover
    )


def test_the_number_of_the_last_seek_is_stored_only_if_there_was_one() -> None:
    (payload,) = encode_changes([CursorCreated("s", 7, SubscriptionType.STREAM, 9, 2), CursorSeeked("s", 5, 3)])
    assert payload.hex() == "0a180a0d0a01731208080710011809" + "2002" + "0a070a01732805" + "3003"
    part = SnapshotPart(3, 0, 1, (CursorPiece("s", 7, SubscriptionType.QUEUE, 9, seeks=3),))
    assert encode_part(part).hex() == "12110803180122" + "0b0a017310071802" + "2009" + "3803"


def test_how_often_a_cursor_was_sought_is_stored_with_the_seek_and_the_cursor() -> None:
    (payload,) = encode_changes([CursorSeeked("s", 5, positions=4)])
    assert payload.hex() == "0a0a0a080a01732805" + "900304"
    part = SnapshotPart(3, 0, 1, (CursorPiece("s", 7, SubscriptionType.QUEUE, 9, positions=4),))
    assert encode_part(part).hex() == "12120803180122" + "0c0a017310071802" + "2009" + "a00304"


def test_returned_messages_have_these_bytes() -> None:
    change = CursorRedelivery(BitMap64([1011]), count=1, due_us=5, lost=True, slots=b"\x07\x00")
    (payload,) = encode_changes([CursorAcked("s", returned=(change,))])
    assert payload.hex() == (
        "0a340a320a0173222d92032a"  # a change of "s": returned
        "0a1e0100000000000000000000003a300000010000000000000010000000f303"  # bitmap of offset 1011
        "1001180520012a020700"  # count 1, due at 5, lost, slot 7
    )


def test_the_list_of_a_schedule_has_these_bytes() -> None:
    listed = OutgoingList(300, (7, 5), to_itself=True)
    (payload,) = encode_changes([CursorAcked("s", outgoing=listed)])
    assert payload.hex() == "0a130a110a0173220c9a0309" + "08ac02" + "12020705" + "1801"
    part = SnapshotPart(3, 0, 1, (CursorPiece("s", 7, SubscriptionType.QUEUE, 9, outgoing=listed),))
    assert encode_part(part).hex().endswith("9a0309" + "08ac02" + "12020705" + "1801")


def test_counts_in_the_form_of_older_versions_are_read() -> None:
    changed = bytes.fromhex("0a1b0a190a056175646974221008f2071206f407039d02011a03f30703")
    assert decoded(changed) == [
        CursorAcked(
            "audit",
            1010,
            ((1012, 1015), (1300, 1301)),
            (CursorRedelivery(BitMap64([1011]), 1), CursorRedelivery(BitMap64([1011]), 2)),
        )
    ]
    (part,) = decoded(bytes.fromhex("1220080318022211" + "0a05617564697410071802200932020b02" + "2a056368756e6b300c"))
    assert isinstance(part, SnapshotPart)
    assert part.cursors[0].returned == (CursorRedelivery(BitMap64([11]), 2),)


class Seen(CursorReplay):
    """Keeps what it is fed."""

    def __init__(self) -> None:
        super().__init__()
        self.fed: list[object] = []

    def changed(self, changes: Iterable[CursorChange]) -> None:
        self.fed += changes

    def snapshot_part(self, part: SnapshotPart) -> None:
        self.fed.append(part)


def decoded(*payloads: bytes) -> list[object]:
    seen = Seen()
    for payload in payloads:
        replay_entry(payload, seen)
    return seen.fed


names = st.text("abcdefgh-_.", min_size=1, max_size=20)
numbers = st.integers(0, (1 << 62) - 1)
types = st.sampled_from(SubscriptionType)
returned = st.lists(
    st.builds(
        lambda offsets, count, due_us, lost, keyed: CursorRedelivery(
            BitMap64(offsets), count, due_us, lost, bytes(2 * len(offsets)) if keyed else b""
        ),
        st.sets(numbers, max_size=4),
        st.sampled_from([0, 1, 2, 1 << 15]),
        numbers,
        st.booleans(),
        st.booleans(),
    ),
    max_size=3,
).map(tuple)
ascending = st.lists(st.tuples(st.integers(1, 1 << 40), st.integers(1, 1 << 32)), max_size=5).map(
    lambda steps: tuple(_ranges_of(steps))
)


def _ranges_of(steps: list[tuple[int, int]]) -> list[tuple[int, int]]:
    ranges = []
    at = 0
    for gap, length in steps:
        ranges.append((at + gap, at + gap + length))
        at += gap + length
    return ranges


offsets = st.lists(numbers, max_size=3).map(tuple)
outgoing = st.none() | st.builds(OutgoingList, st.integers(0, (1 << 62) - 1), offsets, st.booleans())
changes = st.one_of(
    st.builds(CursorCreated, names, numbers, types, numbers, numbers),
    st.builds(CursorDeleted, names),
    st.builds(CursorAcked, names, numbers, ascending, returned, outgoing),
    st.builds(CursorSeeked, names, numbers, numbers, numbers),
)
pieces = st.builds(
    CursorPiece, names, numbers, types, numbers, st.binary(max_size=20), returned, numbers, numbers, outgoing
)


@pytest.mark.slow
@given(changed=st.lists(changes, max_size=10))
def test_changes_come_back(changed: list[CursorChange]) -> None:
    assert decoded(*encode_changes(changed)) == changed


@pytest.mark.slow
@given(piece=st.lists(pieces, max_size=3), chunks=st.lists(st.binary(max_size=9), max_size=3), covered=numbers)
def test_snapshot_parts_come_back(piece: list[CursorPiece], chunks: list[bytes], covered: int) -> None:
    part = SnapshotPart(5, 1, 2, tuple(piece), tuple(chunks), covered)
    assert decoded(encode_part(part)) == [part]


@pytest.mark.slow
def test_more_messages_than_one_range_may_have_are_acknowledged_together() -> None:
    """As when an operator skips the backlog of a busy shard."""
    table, end = CursorTable(), RANGE_MESSAGES_MAX + 7
    table.create("s", 7, SubscriptionType.QUEUE, 5)
    table.ack("s", 0, [(first, min(end, first + RANGE_MESSAGES_MAX)) for first in range(5, end, RANGE_MESSAGES_MAX)])
    replay = CursorReplay()
    for payload in encode_changes(table.take().changes):
        replay_entry(payload, replay)
    assert replay.table.cursor("s").floor == end


@pytest.mark.slow
def test_many_changes_become_deltas_of_bounded_size() -> None:
    changed: list[CursorChange] = [
        CursorAcked("s", 0, tuple((i, i + 1) for i in range(n, n + 30_000, 2))) for n in range(1, 900_000, 30_000)
    ]
    payloads = encode_changes(changed)
    assert len(payloads) > 1
    assert max(map(len, payloads)) <= PART_BYTES_MAX
    assert decoded(*payloads) == changed


@given(data=st.binary(max_size=60))
def test_arbitrary_bytes_are_refused_or_replayed(data: bytes) -> None:
    _replay_or_refuse(data)


@given(position=st.integers(0, 200), bit=st.integers(0, 7), changes=st.booleans())
def test_a_flipped_bit_is_refused_or_replayed(position: int, bit: int, changes: bool) -> None:
    data = bytearray(encode_changes(CHANGES)[0] if changes else encode_part(PART))
    data[position % len(data)] ^= 1 << bit
    _replay_or_refuse(bytes(data))


def _replay_or_refuse(data: bytes) -> None:
    replay = CursorReplay()
    try:
        replay_entry(data, replay)
    except DamagedCursorEntry:
        return
    for cursor in replay.finish().cursors.values():
        cursor.check()


def _returned(**fields: Any) -> cursor_pb2.CursorEntry:
    returned = {"offsets": BitMap64([1]).serialize(), **fields}
    return cursor_pb2.CursorEntry(delta={"changes": [{"subscription": "s", "acked": {"returned": [returned]}}]})


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"", "cursor entry has an unknown kind"),
        (b"\xff", "cannot parse a cursor entry"),
        (cursor_pb2.CursorEntry(delta={"changes": [{"subscription": "s"}]}), "cursor change has an unknown kind"),
        (cursor_pb2.CursorEntry(delta={"changes": [{"deleted": True}]}), "cursor has no subscription name"),
        (
            cursor_pb2.CursorEntry(delta={"changes": [{"subscription": "s", "acked": {"ranges": [1]}}]}),
            "a list of pairs has an odd length",
        ),
        (
            cursor_pb2.CursorEntry(delta={"changes": [{"subscription": "s", "acked": {"ranges": [1, 1 << 40]}}]}),
            "invalid acknowledged range",
        ),
        (cursor_pb2.CursorEntry(snapshot={"part": 1, "parts": 1}), "part number is out of range"),
        (_returned(count=3), "invalid redelivery record"),
        (_returned(due_us=-1), "invalid redelivery record"),
        (_returned(slots=b"123"), "number of slots does not match"),
        (_returned(offsets=b"no bitmap"), "invalid cursor entry"),
        (
            cursor_pb2.CursorEntry(snapshot={"parts": 1, "cursors": [{"subscription": "s", "acked": b"no bitmap"}]}),
            "invalid cursor entry",
        ),
    ],
)
def test_damage_is_named(data: bytes | cursor_pb2.CursorEntry, problem: str) -> None:
    with pytest.raises(DamagedCursorEntry, match=problem):
        replay_entry(data if isinstance(data, bytes) else data.SerializeToString(), CursorReplay())
