"""Cursors against sets of offsets; the stored changes rebuild the table."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from pyroaring import BitMap64

from magnetar.managed_log.cursors import cursor as cursors
from magnetar.managed_log.cursors import redeliveries as returned_messages
from magnetar.managed_log.cursors.codec import encode_changes, encode_part, replay_entry
from magnetar.managed_log.cursors.cursor import Cursor, CursorNotFound, CursorReplay, CursorTable, SnapshotPart, joined
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.metadata.model.records import SubscriptionType
from magnetar.wire import selection

END = 120
QUEUE, STREAM = SubscriptionType.QUEUE, SubscriptionType.STREAM

LATER = 1 << 50, 1 << 51, 1 << 52
"""Times that have not come when a list is stored."""

ranges = st.lists(
    st.tuples(st.integers(0, END), st.integers(1, 20)).map(lambda r: (r[0], min(END + 1, r[0] + r[1]))), max_size=6
)
names = st.sampled_from(["a", "b", "c"])


def state(table: CursorTable) -> dict[str, tuple[object, ...]]:
    return {
        name: (c.subscription_id, c.type, c.floor, c.seeks, c.positions, list(c.acked), returned(c), c.outgoing)
        for name, c in table.cursors.items()
    }


def returned(cursor: Cursor) -> tuple[object, ...]:
    """Without what is delayed only until it is stored."""
    delays = {due_us: list(offsets) for due_us, offsets in cursor.returned.delays.items() if due_us}
    slots = {o: slot for o, slot in cursor.returned.slots.items() if any(o in offsets for offsets in delays.values())}
    counts = {offset: count for offset in range(END + 1) if (count := cursor.returned.count(offset))}
    return counts, list(cursor.returned.lost), delays, slots


def replayed(payloads: list[bytes]) -> CursorReplay:
    replay = CursorReplay()
    for payload in payloads:
        replay_entry(payload, replay)
    return replay


class Cursors(RuleBasedStateMachine):
    """The model: the set of acknowledged offsets of each cursor, all below the floor included."""

    @initialize()
    def begin(self) -> None:
        self.table = CursorTable()
        self.acked: dict[str, set[int]] = {}
        self.seeks: dict[str, int] = {}
        self.positions: dict[str, int] = {}
        self.ledger: list[bytes] = []
        self.snapshots = 0

    @rule(name=names, subscription_id=st.integers(1, 2), floor=st.integers(0, END))
    def create(self, name: str, subscription_id: int, floor: int) -> None:
        known = self.table.cursors.get(name)
        self.table.create(name, subscription_id, QUEUE, floor, seeks=2)
        if known is None or known.subscription_id != subscription_id:
            self.acked[name] = set(range(floor))
            self.seeks[name] = 2
            self.positions[name] = 0

    @rule(name=names)
    def delete(self, name: str) -> None:
        if self.acked.pop(name, None) is not None:
            self.table.delete(name)

    @rule(name=names, floor=st.integers(0, END), whole=st.booleans())
    def seek(self, name: str, floor: int, whole: bool) -> None:
        if name in self.acked:
            self.seeks[name] += whole
            self.positions[name] += 1
            self.table.seek(name, floor, self.seeks[name] if whole else 0)
            self.acked[name] = set(range(floor))

    @rule(name=names, floor=st.integers(0, END), ranges=ranges)
    def ack(self, name: str, floor: int, ranges: list[tuple[int, int]]) -> None:
        if name in self.acked:
            new = set(range(floor)).union(*(range(*r) for r in ranges)) - self.acked[name]
            assert self.table.ack(name, floor, ranges) == bool(new)
            self.acked[name] |= new

    @rule(
        name=names,
        offsets=st.sets(st.integers(0, END), min_size=1, max_size=5),
        count=st.sampled_from([0, 1]),
        due_us=st.sampled_from([0, *LATER]),
        lost=st.booleans(),
        keyed=st.booleans(),
    )
    def redeliver(self, name: str, offsets: set[int], count: int, due_us: int, lost: bool, keyed: bool) -> None:
        if name not in self.acked:
            return
        cursor = self.table.cursor(name)
        before = {offset: cursor.returned.count(offset) for offset in offsets}
        slots = b"".join(bytes([offset, 0]) for offset in sorted(offsets)) if keyed else b""
        change = CursorRedelivery(BitMap64(offsets), count, due_us, lost and bool(count), slots)
        assert self.table.redeliver(name, change) == bool(offsets - self.acked[name])
        for offset in offsets:
            is_acked = offset in self.acked[name]
            assert cursor.returned.count(offset) == (0 if is_acked else before[offset] + count)
            assert (offset in cursor.returned.delayed) == (not is_acked)
            assert cursor.returned.slots.get(offset) == (offset if keyed and not is_acked else None)

    @rule(name=names, done=st.sets(st.integers(0, END), max_size=3), offsets=st.sets(st.integers(0, END), max_size=3))
    def publish(self, name: str, done: set[int], offsets: set[int]) -> None:
        if name in self.acked:
            listed = self.table.cursor(name).outgoing.followed_by(sorted(offsets), now_us=0)
            self.table.set_outgoing(name, [(offset, offset + 1) for offset in done], listed)
            self.acked[name] |= done

    @rule()
    def store(self) -> None:
        group = self.table.take()
        self.ledger += encode_changes(group.changes)
        self.table.stored(group)

    @rule()
    def store_snapshot(self) -> None:
        self.table.take()
        self.snapshots += 1
        self.ledger += [encode_part(part) for part in self.table.snapshot(self.snapshots, [b"p"], self.snapshots)]
        self.table.stored_are(self.table.floors())

    @invariant()
    def cursors_are_what_was_acknowledged(self) -> None:
        assert self.table.cursors.keys() == self.acked.keys()
        for name, cursor in self.table.cursors.items():
            cursor.check()
            assert (cursor.seeks, cursor.positions) == (self.seeks[name], self.positions[name])
            acked = self.acked[name]
            assert all(cursor.is_acked(offset) == (offset in acked) for offset in range(END + 10))
            assert cursor.backlog(END) == len(set(range(END)) - acked)
            assert all(
                cursor.next_unacked(offset) == next(o for o in range(offset, 999) if o not in acked)
                for offset in range(cursor.floor, END, 7)
            )

    @invariant()
    def what_is_stored_gives_the_table_back(self) -> None:
        if not self.table.waiting:
            replay = replayed(self.ledger)
            assert state(replay.finish()) == state(self.table)
            assert replay.covered_offset == self.snapshots
            floors = [cursor.floor for cursor in self.table.cursors.values()]
            assert self.table.safe_floor() == (min(floors) if floors else None)


Cursors.TestCase.settings = settings(max_examples=60, stateful_step_count=25, deadline=None)
TestCursors = pytest.mark.slow(Cursors.TestCase)


@pytest.mark.slow
@given(first=st.integers(0, END), count=st.integers(1, 30), floor=st.integers(0, END), acked=ranges)
def test_the_selection_of_a_batch_holds_what_is_not_acknowledged(
    first: int, count: int, floor: int, acked: list[tuple[int, int]]
) -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    table.ack("s", floor, acked)
    cursor = table.cursor("s")
    wanted = [i for i in range(count) if not cursor.is_acked(first + i)]
    found = cursor.unacked_selection(first, count)
    assert (selection.indices(found, count) if found is not None else []) == wanted
    assert (found is None) == (not wanted)
    assert (found == selection.ALL) == (len(wanted) == count)


@pytest.mark.slow
@given(chosen=st.sets(st.integers(0, 19), min_size=1, max_size=19), acked=ranges)
def test_of_a_stored_selection_only_its_own_messages_have_offsets(
    chosen: set[int], acked: list[tuple[int, int]]
) -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    table.ack("s", 0, acked)
    stored = selection.from_indices(20, chosen)
    offsets = {message: 5 + position for position, message in enumerate(sorted(chosen))}
    found = table.cursor("s").unacked_selection(5, len(chosen), stored)
    wanted = [m for m in sorted(chosen) if not table.cursor("s").is_acked(offsets[m])]
    assert (selection.indices(found, 20) if found is not None else []) == wanted


def test_trimming_may_not_trust_a_floor_that_is_not_stored() -> None:
    table = CursorTable()
    table.create("s", 1, STREAM, 10)
    table.stored(table.take())
    table.ack("s", 50, [])
    assert table.safe_floor() == 10
    group = table.take()
    table.ack("s", 60, [])
    table.stored(group)
    assert table.safe_floor() == 50


def test_trimming_trusts_neither_a_deletion_nor_a_seek_back_before_it_is_stored() -> None:
    table = CursorTable()
    table.create("s", 1, STREAM, 10)
    table.create("t", 2, STREAM, 40)
    table.stored(table.take())
    table.delete("s")
    assert table.safe_floor() == 10
    table.stored(table.take())
    assert table.safe_floor() == 40
    table.seek("t", 5)
    assert table.safe_floor() == 5


def test_an_unknown_cursor_is_named() -> None:
    with pytest.raises(CursorNotFound, match="subscription=`ghost`"):
        CursorTable().ack("ghost", 1, [])


def test_acknowledgements_that_wait_together_are_stored_as_one_change() -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    table.take()
    for offset in range(10, 1000, 2):
        table.ack("s", 0, [(offset, offset + 1)])
    table.ack("s", 300, [(11, 12), (401, 402)])
    (change,) = table.take().changes
    assert isinstance(change, cursors.CursorAcked)
    assert change.floor == 300
    assert change.ranges[0] == (300, 301)
    assert (400, 403) in change.ranges


@pytest.mark.slow
def test_large_states_come_in_parts_of_bounded_size_and_are_united(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursors, "PART_BYTES_MAX", 16_384)
    monkeypatch.setattr(returned_messages, "PART_MESSAGES_MAX", 500)
    table = CursorTable()
    for name in ("s", "t"):
        table.create(name, 1, QUEUE, 0)
        table.ack(name, 0, [(offset, offset + 1) for offset in range(2, 200_000, 2)])  # no runs to compress
        table.redeliver(name, CursorRedelivery(BitMap64(range(1, 3_001, 2)), count=1, due_us=7))
    table.take()
    parts = table.snapshot(1, [bytes(9_000)] * 3, 77)
    payloads = [encode_part(part) for part in parts]
    assert len(parts) > 4
    assert max(map(len, payloads)) <= 16_384
    replay = replayed(payloads)
    assert state(replay.finish()) == state(table)
    assert (replay.producers, replay.covered_offset) == ([bytes(9_000)] * 3, 77)


def test_a_snapshot_counts_from_its_last_part_only() -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 5)
    old = encode_changes(table.take().changes)
    table.ack("s", 9, [])
    later = encode_changes(table.take().changes)
    unfinished = [encode_part(SnapshotPart(1, part, 3, (), (b"x",), 9)) for part in (0, 1)]
    replay = replayed([*old, *unfinished])
    assert replay.finish().cursors["s"].floor == 5
    assert replay.producers == []
    replay = replayed([*old, *unfinished, *later])
    assert replay.finish().cursors["s"].floor == 9


def test_counts_and_delays_end_with_the_message_and_at_a_seek() -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    table.redeliver("s", CursorRedelivery(BitMap64([3, 4, 9]), count=1, due_us=5))
    table.ack("s", 0, [(4, 5)])
    assert returned(table.cursor("s")) == ({3: 1, 9: 1}, [], {5: [3, 9]}, {})
    table.ack("s", 9, [])
    assert returned(table.cursor("s")) == ({9: 1}, [], {5: [9]}, {})
    table.seek("s", 0)
    assert not table.cursor("s").returned


def test_a_new_owner_has_no_delay_of_messages_that_were_acknowledged_before_it_was_stored() -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    table.redeliver("s", CursorRedelivery(BitMap64([3]), count=1, due_us=5))
    table.ack("s", 0, [(3, 4)])
    cursor = replayed(encode_changes(table.take().changes)).finish().cursors["s"]
    cursor.check()
    assert not cursor.returned


def test_a_new_owner_of_a_schedule_has_no_delays_that_were_over_for_the_former_one() -> None:
    table = CursorTable()
    table.create("s", 1, QUEUE, 0)
    ledger: list[bytes] = []
    for offset, due_us, now_us in ((1, 50, 10), (2, 60, 20), (3, 90, 55)):
        table.redeliver("s", CursorRedelivery(BitMap64([offset]), due_us=due_us, time_us=now_us))
        ledger += encode_changes(table.take().changes)
    assert returned(replayed(ledger).finish().cursors["s"])[2] == {60: [2], 90: [3]}
    table.set_outgoing("s", [], table.cursor("s").outgoing.followed_by([1], now_us=60))
    ledger += encode_changes(table.take().changes)
    assert returned(replayed(ledger).finish().cursors["s"])[2] == {90: [3]}


@given(ranges=ranges)
def test_joined_ranges_hold_the_same_offsets_and_do_not_touch(ranges: list[tuple[int, int]]) -> None:
    found = joined(ranges)
    assert {o for r in found for o in range(*r)} == {o for r in ranges for o in range(*r)}
    assert all(a[1] < b[0] for a, b in pairwise(found))


def test_a_list_is_never_stored_without_the_acknowledgements_of_the_one_before() -> None:
    """An owner that is replaced between two entries leaves the first ones: then the list before is published again."""
    table = CursorTable()
    table.create("schedule", 1, QUEUE, 0)
    first = table.cursor("schedule").outgoing.followed_by([0, 2], now_us=50)
    table.set_outgoing("schedule", [], first)
    table.take()
    second = first.followed_by([5], now_us=40)
    assert (first.first_number, second.first_number) == (50, 52)
    table.set_outgoing("schedule", [(0, 1), (2, 3)], second)
    changes = table.take().changes
    assert [bool(change.outgoing) for change in changes if isinstance(change, cursors.CursorAcked)] == [False, True]
