"""Dispatchers in single situations: events in, effects compared."""

from array import array
from collections.abc import Iterable

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors import redeliveries as returned
from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.dispatch import by_slot, flow, queue
from magnetar.shard.dispatch.dispatcher import (
    Activated,
    CaughtUp,
    Deliver,
    Dispatch,
    DispatchConsumer,
    Effect,
    Read,
    Waiting,
    WaitReason,
)
from magnetar.shard.dispatch.key_ordered import LOOK_AHEAD_PER_CONSUMER, KeyOrderedDispatch
from magnetar.shard.dispatch.loaded import LOADED_BYTES_MAX, LoadedBatch, LoadedBatches
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.slot_assignment import CONSUMERS_MAX, GROUPS, Assignment, SlotIndex
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.selection import indices
from magnetar.wire.slots import SLOTS


class Log:
    """Stored batches, and the shell of a dispatcher that carries out its reads at once."""

    def __init__(self, batches: Iterable[list[int]], batch_bytes: int = 0) -> None:
        self.table = CursorTable()
        self.table.create("s", 1, SubscriptionType.QUEUE, 0)
        self.cursor = self.table.cursor("s")
        self.batches: list[LoadedBatch] = []
        self.end = 0
        self.reads: list[Read] = []
        self.slots: list[int] = []
        for slots in batches:
            self.store(slots, batch_bytes)

    def store(self, slots: list[int], batch_bytes: int = 0) -> None:
        data = encode_batch(
            Columns([b""] * len(slots)),
            producer_id=bytes(16),
            epoch=0,
            previous=-1,
            last=len(slots) - 1,
            slots=array("H", slots),
        )
        self.batches.append(LoadedBatch(self.end, len(slots), data.ljust(batch_bytes)))
        self.end += len(slots)
        self.slots += slots

    def run(self, core: Dispatch, *, check: bool = True) -> list[Effect]:
        """All effects until nothing more happens, without the reads."""
        effects: list[Effect] = []
        for _ in range(10_000):
            more = core.dispatch(self.end)
            if check:
                core.check(self.end)
            effects += [effect for effect in more if not isinstance(effect, Read)]
            reads = [effect for effect in more if isinstance(effect, Read)]
            for read in reads:
                self.reads.append(read)
                core.loaded(read, [batch for batch in self.batches if batch.end_offset > read.offset][:4])
            if not any(isinstance(effect, Deliver | Read) for effect in more):
                return effects
        raise AssertionError("never idle")

    def ack(self, core: StreamDispatch | QueueDispatch, consumer: int, *ranges: tuple[int, int]) -> None:
        self.table.ack("s", 0, list(ranges))
        core.acked(consumer, ranges)

    def nack(self, core: QueueDispatch, consumer: int, start: int, end: int, *, is_lost: bool = False) -> None:
        """Counted, and stored."""
        returned = core.pending_among(consumer, [(start, end)])
        self.table.redeliver("s", CursorRedelivery(returned, 1, 0, is_lost, core.slots_of(returned)))
        core.nack(consumer, start, end)
        self.table.stored(self.table.take())
        core.end_delays(0)


def offsets(effects: list[Effect], consumer: int | None = None) -> list[int]:
    return [
        effect.batch.first_offset + index
        for effect in effects
        if isinstance(effect, Deliver) and consumer in (None, effect.consumer)
        for index in indices(effect.selection, effect.batch.count)
    ]


def attached[DispatchT: Dispatch](core: DispatchT, *consumers: int, credit: int = 1_000_000) -> DispatchT:
    for consumer in consumers:
        core.attach(consumer)  # type: ignore[attr-defined]
        if credit:
            core.credit(consumer, credit, 1 << 40)
    return core


# --- streams ---


def test_a_stream_reads_delivers_and_reports_that_it_caught_up() -> None:
    log = Log([[0] * 3, [0] * 2])
    core = attached(StreamDispatch(log.cursor), 7)
    epoch = core.cursor_epoch
    [read] = core.dispatch(log.end)
    assert read == Read(0, epoch, False)
    assert core.dispatch(log.end) == [], "one read at a time"
    assert core.explain(log.end) == [Waiting(WaitReason.READING)]
    core.loaded(Read(0, epoch, False), log.batches)
    one, two = log.batches
    assert core.dispatch(log.end) == [Deliver(7, epoch, one, b"", 3), Deliver(7, epoch, two, b"", 2), CaughtUp(7, 5)]
    assert core.dispatch(log.end) == []
    log.store([0])
    assert core.dispatch(log.end) == [Read(5, epoch, True)], "no other read follows one at the tail"


def test_a_read_from_before_a_seek_is_dropped() -> None:
    log = Log([[0] * 3, [0] * 2])
    core = attached(StreamDispatch(log.cursor), 7)
    [stale] = core.dispatch(log.end)
    assert isinstance(stale, Read)
    log.table.seek("s", 3)
    core.seek(3)
    assert core.dispatch(log.end) == []
    core.loaded(stale, log.batches)
    [read] = core.dispatch(log.end)
    assert read == Read(3, stale.cursor_epoch + 1, False)


def test_the_next_consumer_becomes_active_at_the_floor_with_a_new_epoch() -> None:
    log = Log([[0] * 3, [0] * 2])
    core = attached(StreamDispatch(log.cursor), 1, 2, 3)
    assert offsets(log.run(core), 1) == [0, 1, 2, 3, 4]
    assert core.explain(log.end) == [
        Waiting(WaitReason.STANDBY, 2), Waiting(WaitReason.STANDBY, 3), Waiting(WaitReason.NOTHING_TO_READ)
    ]  # fmt: skip
    log.ack(core, 1, (0, 2), (3, 4))
    epoch = core.cursor_epoch
    core.detach(1)
    effects = log.run(core)
    assert effects[0] == Activated(2, 2)
    assert offsets(effects, 2) == [2, 4]
    assert all(effect.cursor_epoch > epoch for effect in effects if isinstance(effect, Deliver))
    core.detach(3)
    assert log.run(core) == []


def test_acknowledged_offsets_are_skipped_without_reading_them() -> None:
    log = Log([[0] * 10 for _ in range(50)])
    log.table.ack("s", 0, [(1, 480)])
    core = attached(StreamDispatch(log.cursor), 1)
    assert offsets(log.run(core)) == [0, *range(480, 500)]
    assert [read.offset for read in log.reads] == [0, 480]


def test_a_trimmed_stream_continues_at_the_start_of_the_log() -> None:
    log = Log([[0] * 3, [0] * 2])
    core = attached(StreamDispatch(log.cursor), 1)
    [read] = core.dispatch(log.end)
    assert isinstance(read, Read)
    core.read_failed(read)
    core.trimmed(3)
    assert offsets(log.run(core)) == [3, 4]


# --- queues ---


def test_a_message_for_one_of_a_thousand_consumers_costs_no_look_at_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    allowance, may_get = QueueDispatch._allowance, QueueDispatch._may_get
    log = Log([[0]])
    core = attached(QueueDispatch(log.cursor), *range(1000))
    log.run(core)
    monkeypatch.setattr(QueueDispatch, "_allowance", lambda core, one: looks.append(one.id) or allowance(core, one))
    monkeypatch.setattr(QueueDispatch, "_may_get", lambda core, one: looks.append(one.id) or may_get(core, one))
    for consumer in range(1, 11):
        log.store([0])
        [delivery, notice] = log.run(core, check=False)
        assert isinstance(delivery, Deliver)
        assert (delivery.consumer, notice) == (consumer, CaughtUp(consumer, log.end))
    assert len(looks) < 100


def test_one_batch_is_spread_over_the_consumers_that_wait() -> None:
    log = Log([[0] * 12])
    core = attached(QueueDispatch(log.cursor), 1, 2, 3)
    effects = log.run(core)
    assert [offsets(effects, consumer) for consumer in (1, 2, 3)] == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]


def test_with_many_batches_each_goes_whole_to_one_consumer() -> None:
    log = Log([[0] * 10 for _ in range(12)])
    core = attached(QueueDispatch(log.cursor), 1, 2, 3)
    effects = log.run(core)
    assert all(effect.selection == b"" for effect in effects if isinstance(effect, Deliver))
    assert min(len(offsets(effects, consumer)) for consumer in (1, 2, 3)) >= 30


def test_the_consumer_with_the_fewest_pending_messages_comes_first() -> None:
    log = Log([[0] * 10])
    core = attached(QueueDispatch(log.cursor), 1, 2)
    log.run(core)
    log.ack(core, 2, *[(offset, offset + 1) for offset in core.consumers[2].pending])
    log.store([0])
    assert offsets(log.run(core), 2) == [10]


def test_single_messages_go_to_the_consumers_in_turn() -> None:
    log = Log([])
    core = attached(QueueDispatch(log.cursor), 1, 2, 3)
    got = []
    for _ in range(6):
        log.store([0])
        got += [effect.consumer for effect in log.run(core) if isinstance(effect, Deliver)]
    assert got == [1, 2, 3, 1, 2, 3]


def test_returned_messages_go_first_lowest_offset_first() -> None:
    log = Log([[0] * 4, [0] * 4, [0] * 4])
    core = attached(QueueDispatch(log.cursor), 1, credit=6)
    assert offsets(log.run(core)) == [0, 1, 2, 3, 4, 5]
    log.nack(core, 1, 1, 3)
    log.nack(core, 1, 5, 6)
    core.credit(1, 5, 100)
    effects = log.run(core)
    assert offsets(effects) == [1, 2, 5, 6, 7]
    assert [effect.redeliveries for effect in effects if isinstance(effect, Deliver)] == [(1, 1, 2, 1), (1, 1), ()]


def test_unacknowledged_messages_of_a_consumer_are_limited() -> None:
    log = Log([[0] * 1000 for _ in range(60)])
    core = attached(QueueDispatch(log.cursor), 1)
    assert len(offsets(log.run(core, check=False))) == flow.CONSUMER_UNACKED_MAX
    assert core.explain(log.end) == [Waiting(WaitReason.CONSUMER_UNACKED, 1, flow.CONSUMER_UNACKED_MAX)]
    log.ack(core, 1, (10, 110))
    assert offsets(log.run(core)) == list(range(50_000, 50_100))


def test_unacknowledged_messages_of_a_subscription_are_limited() -> None:
    log = Log([[0] * 1000 for _ in range(230)])
    core = attached(QueueDispatch(log.cursor), 1, 2, 3, 4, 5)
    assert len(offsets(log.run(core, check=False))) == flow.SUBSCRIPTION_UNACKED_MAX
    assert Waiting(WaitReason.SUBSCRIPTION_UNACKED, None, flow.SUBSCRIPTION_UNACKED_MAX) in core.explain(log.end)
    lost = len(core.consumers[5].pending)
    core.detach(5)
    again = log.run(core, check=False)
    assert (len(offsets(again)), core.unacked) == (lost, flow.SUBSCRIPTION_UNACKED_MAX)
    assert not any(effect.redeliveries for effect in again if isinstance(effect, Deliver)), "only the cursor counts"


def test_a_full_buffer_and_missing_credit_are_explained() -> None:
    log = Log([[0]])
    core = attached(QueueDispatch(log.cursor), 1, 2, credit=0)
    core.credit(2, 5, 5)
    core.pause(2, True)
    assert log.run(core) == []
    assert core.explain(log.end) == [Waiting(WaitReason.NO_CREDIT, 1), Waiting(WaitReason.BUFFER_FULL, 2)]
    core.pause(2, False)
    assert offsets(log.run(core), 2) == [0]
    core.detach(1)
    core.detach(2)
    assert core.explain(log.end) == [Waiting(WaitReason.NO_CONSUMER)]


def test_one_pass_delivers_a_bounded_number_of_bytes() -> None:
    log = Log([[0] for _ in range(10)], batch_bytes=1000)
    core = attached(QueueDispatch(log.cursor), 1)
    [read] = core.dispatch(log.end)
    assert isinstance(read, Read)
    core.loaded(read, log.batches)
    assert [len(offsets(core.dispatch(log.end, 2500))) for _ in range(4)] == [3, 3, 3, 1]


def test_loaded_batches_are_bounded_but_include_the_last_load() -> None:
    batches = LoadedBatches()
    size = LOADED_BYTES_MAX // 4
    one = [LoadedBatch(i, 1, bytes(size)) for i in range(3)]
    batches.load(one)
    more = [LoadedBatch(i, 1, bytes(size)) for i in range(3, 6)]
    batches.load(more)
    batches.check()
    assert [batches.find(i) for i in range(6)] == [None, None, one[2], *more]
    large = [LoadedBatch(10, 1, bytes(9 * size)), LoadedBatch(11, 1, bytes(size))]
    batches.load(large)
    assert [batches.find(10), batches.find(11), len(batches)] == [*large, 2]


def test_each_consumer_that_got_a_message_is_notified_once_that_it_caught_up() -> None:
    log = Log([])
    core = attached(QueueDispatch(log.cursor), 1, 2)
    assert log.run(core) == [CaughtUp(1, 0), CaughtUp(2, 0)]
    log.store([0])
    assert log.run(core)[1:] == [CaughtUp(1, 1)]
    assert log.run(core) == []
    log.nack(core, 1, 0, 1)
    assert log.run(core)[1:] == [CaughtUp(2, 1)]


@pytest.mark.parametrize("dispatcher", [QueueDispatch, KeyOrderedDispatch])
def test_a_message_that_kills_its_consumers_takes_its_neighbours_along_only_twice(
    dispatcher: type[QueueDispatch],
) -> None:
    log = Log([list(range(0, 60_000, 3_000))])
    core = dispatcher(log.cursor)
    for consumer in (1, 2):
        attached(core, consumer)
        assert offsets(log.run(core)) == list(range(20))
        log.nack(core, consumer, 0, 20, is_lost=True)
        core.detach(consumer)
    attached(core, 3, 4)
    first, second = offsets(log.run(core), 3), list(core.consumers[4].pending)
    assert (len(first), len(second)) == (1, 1), "suspects come one by one"
    assert Waiting(WaitReason.SUSPECT, 3) in core.explain(log.end)
    assert core.suspects_of(3) == [(first[0], first[0] + 1)]
    log.ack(core, 3, (first[0], first[0] + 1))
    assert len(offsets(log.run(core), 3)) == 1


@pytest.mark.parametrize("dispatcher", [QueueDispatch, KeyOrderedDispatch])
def test_a_consumer_that_lives_on_gets_more_and_more_of_what_was_lost_with_others(
    dispatcher: type[QueueDispatch],
) -> None:
    log = Log([[0] * 9])
    core = dispatcher(log.cursor)
    for consumer in (1, 2):
        log.run(attached(core, consumer))
        log.nack(core, consumer, 0, 9, is_lost=True)
        core.detach(consumer)
    attached(core, 3)
    got = [offsets(log.run(core))]
    while core.trust() and len(got) < 5:
        got.append(offsets(log.run(core)))
    assert got == [[0], [1], [2, 3], [4, 5, 6, 7], [8]]
    log.ack(core, 3, (0, 9))
    assert not core.trust()


def test_a_lost_consumer_that_comes_back_goes_on_and_keeps_its_slots() -> None:
    log = Log([[0, 60_000, 0, 60_000]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    mine = offsets(log.run(core), 1)
    core.lose(1)
    log.store([0, 60_000])
    assert len(offsets(log.run(core))) == 1, "only the other consumer gets messages"
    assert Waiting(WaitReason.LOST, 1) in core.explain(log.end)
    core.rejoin(1, [(mine[0], mine[0] + 1)])
    core.credit(1, 100, 1000)
    effects = log.run(core)
    assert offsets(effects, 1) == [mine[1], 4 if mine[0] == 0 else 5]
    assert not any(effect.redeliveries for effect in effects if isinstance(effect, Deliver))


# --- order of keys ---


def test_a_consumer_that_reconnects_is_not_compared_with_all_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands come back to a new owner at once, each with what it had."""
    looks: list[int] = []
    window = OffsetSet.window

    def counted(self: OffsetSet, start: int, count: int) -> int:
        looks.append(start)
        return window(self, start, count)

    monkeypatch.setattr(OffsetSet, "window", counted)
    log = Log([[0] * 300])
    core = QueueDispatch(log.cursor)
    costs = []
    for consumer in range(100):
        looks.clear()
        core.attach(consumer, [(offset, offset + 1) for offset in range(consumer, 300, 100)])
        costs.append(len(looks))
    core.check(log.end)
    assert core.unacked == 300
    assert costs[-1] <= costs[0]


def test_without_a_message_no_consumer_is_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pass follows each acknowledgement of thousands of consumers."""
    log = Log([[0]])
    core = attached(QueueDispatch(log.cursor), *range(100))
    assert offsets(log.run(core)) == [0]

    def looked_at(_core: QueueDispatch, _consumer: DispatchConsumer) -> int:
        raise AssertionError("nothing is there to deliver")

    monkeypatch.setattr(QueueDispatch, "_allowance", looked_at)
    log.ack(core, 0, (0, 1))
    assert log.run(core) == []


def test_groups_are_shared_evenly_and_few_move() -> None:
    assignment = Assignment()
    before: list[int | None] = []
    for consumer in range(10):
        before = list(assignment.groups)
        assignment.join(consumer)
        moved = [group for group in range(GROUPS) if assignment.groups[group] != before[group]]
        assert all(assignment.groups[group] == consumer for group in moved), "groups move only to the new consumer"
        counts = [assignment.groups.count(other) for other in range(consumer + 1)]
        assert max(counts) - min(counts) <= 1
    before = list(assignment.groups)
    assignment.leave(4)
    moved = [group for group in range(GROUPS) if assignment.groups[group] != before[group]]
    assert all(before[group] == 4 for group in moved)
    counts = [assignment.groups.count(other) for other in assignment.index]
    assert max(counts) - min(counts) <= 1


@pytest.mark.parametrize(("first", "last"), [(0, SLOTS - 1), (100, 163), (5, 5), (30_000, 31_023), (7, 2000)])
def test_every_slot_of_a_shard_has_an_owner_however_narrow_it_is(first: int, last: int) -> None:
    assignment = Assignment(first, last)
    for consumer in range(CONSUMERS_MAX):
        assignment.join(consumer)
    owners = [assignment.owner(slot) for slot in range(first, last + 1)]
    assert None not in owners
    assert len(set(owners)) == min(CONSUMERS_MAX, last - first + 1)
    assert len(assignment.table) == SLOTS
    assert None not in (assignment.owner(0), assignment.owner(SLOTS - 1))


def test_a_slot_that_moves_waits_for_its_former_consumer() -> None:
    slots = [0, 60_000]
    log = Log([slots])
    core = attached(KeyOrderedDispatch(log.cursor), 1)
    assert offsets(log.run(core), 1) == [0, 1]
    attached(core, 2)
    moved = next(i for i, slot in enumerate(slots) if core.assignment.owner(slot) == 2)
    log.store(slots)
    assert offsets(log.run(core)) == [2 + 1 - moved], "messages of the slot that did not move are delivered"
    assert core.explain(log.end) == [Waiting(WaitReason.DRAINING, 1, 1)]
    log.ack(core, 1, (moved, moved + 1))
    assert offsets(log.run(core), 2) == [2 + moved]


def test_messages_of_a_lost_consumer_go_before_later_ones() -> None:
    log = Log([[0, 60_000] * 3])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    assert sorted(offsets(log.run(core))) == list(range(6))
    core.pause(2, True)
    log.store([0, 60_000])
    log.run(core)
    core.detach(1)
    log.store([0, 60_000])
    effects = log.run(core)
    assert effects == []
    core.pause(2, False)
    effects = log.run(core)
    mine = offsets(effects, 2)
    for slot in (0, 1):
        ofslot = [offset for offset in mine if offset % 2 == slot]
        assert ofslot == sorted(ofslot)


@pytest.mark.slow
def test_a_slow_consumer_blocks_others_only_at_the_look_ahead_limit() -> None:
    log = Log([[0, 60_000] * 500 for _ in range(30)])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    core.slot_waiting_max = log.end  # As if the slow consumer's messages were spread over many slots.
    slow, quick = core.assignment.owner(0), core.assignment.owner(60_000)
    assert slow is not None
    assert {slow, quick} == {1, 2}
    core.pause(slow, True)
    got = offsets(log.run(core))
    limit = 2 * LOOK_AHEAD_PER_CONSUMER
    assert got == list(range(1, 2 * limit, 2))
    assert Waiting(WaitReason.LOOK_AHEAD, None, limit) in core.explain(log.end)
    core.pause(slow, False)
    assert len(offsets(log.run(core))) == 30_000 - limit


def test_the_slots_of_acknowledged_messages_are_forgotten() -> None:
    log = Log([[slot % 7 for slot in range(CHUNK)] for _ in range(200)])
    core = attached(KeyOrderedDispatch(log.cursor), 1, credit=0)
    for batch in log.batches:
        core.credit(1, batch.count, 1 << 30)
        log.run(core, check=False)
        log.ack(core, 1, (batch.first_offset, batch.end_offset))
    assert log.cursor.floor == log.end
    assert len(core.slots) < 100


def test_slots_are_kept_for_pending_and_for_later_messages() -> None:
    slots = SlotIndex()
    for number in range(10):
        slots.record(number * CHUNK, array("H", [number]) * CHUNK)
    slots.keep([3 * CHUNK], 8 * CHUNK + 5)
    assert len(slots) == 3
    assert [slots[3 * CHUNK + 1], slots[8 * CHUNK], slots[9 * CHUNK + 7]] == [3, 8, 9]


def test_a_waiting_message_is_not_delivered_after_it_was_acknowledged_elsewhere() -> None:
    log = Log([[0, 0, 0]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, credit=1)
    assert offsets(log.run(core)) == [0]
    log.ack(core, 1, (1, 2))
    core.credit(1, 10, 10)
    assert offsets(log.run(core)) == [2]


def test_a_slot_that_drains_again_before_its_messages_were_ready_keeps_them() -> None:
    assignment = Assignment()
    for consumer in (1, 2, 3):
        assignment.join(consumer)
    slot = next(slot for slot in reversed(range(SLOTS)) if assignment.owner(slot) == 2)
    log = Log([[slot, slot]])
    core = attached(KeyOrderedDispatch(log.cursor), 1)
    log.run(core)
    log.nack(core, 1, 0, 1)
    core.attach(2, [(0, 1)])
    log.store([slot])
    log.store([0])
    core.attach(3, [(2, 4)])
    assert core.assignment.owner(slot) == 2
    core.credit(2, 10, 1 << 30)
    log.ack(core, 1, (1, 2))
    [read] = core.dispatch(log.end)
    assert isinstance(read, Read)
    core.loaded(read, log.batches[1:2])
    [read] = core.dispatch(log.end)
    assert isinstance(read, Read)
    log.nack(core, 2, 0, 1)
    log.nack(core, 3, 3, 4)
    core.read_failed(read)
    assert offsets(log.run(core), 2) == [], "consumer 3 still has a message of the slot"
    log.nack(core, 3, 2, 3)
    assert offsets(log.run(core), 2) == [0, 2]


def test_a_key_that_fails_for_long_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(by_slot, "WITHHELD_SPAN_MAX", 9_000)
    log = Log([[0, 60_000]])
    core = attached(KeyOrderedDispatch(log.cursor), 1)
    log.run(core)
    failed = BitMap64([0])
    log.table.redeliver("s", CursorRedelivery(failed, 1, 50, False, core.slots_of(failed)))
    core.nack(1, 0, 1)
    log.table.stored(log.table.take())
    for _ in range(8):
        log.store([0] * 999 + [60_000])
    assert 1.5 * LOOK_AHEAD_PER_CONSUMER < 7_000
    assert offsets(log.run(core, check=False)) == [1001 + 1000 * batch for batch in range(8)]
    for _ in range(3):
        log.store([0] * 999 + [60_000])
    assert offsets(log.run(core, check=False)) == [9001], "it does not look further than that"
    core.end_delays(50)
    again = offsets(log.run(core, check=False))
    core.check(log.end)
    mine = [offset for offset in again if log.slots[offset] == 0]
    assert mine == [0, *(offset for offset in range(2, log.end) if log.slots[offset] == 0)], "in order, all of them"


def test_messages_of_an_unknown_slot_are_delivered_again_although_many_others_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue, "DUE_AT_ONCE_MAX", 5)
    log = Log([[0, 60_000] * 10])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    core.pause(1, True)
    log.run(core)
    log.store([0, 60_000])
    core.attach(3, [(20, 22)])
    log.nack(core, 3, 20, 22)
    core.pause(1, False)
    assert offsets(log.run(core), 1) == list(range(0, 20, 2))
    core.end_delays(0)
    assert offsets(log.run(core), 1) == [20]


def test_a_new_dispatcher_delivers_older_messages_also_while_too_many_are_delayed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(returned, "DELAYED_MAX", 3)
    log = Log([[0]] * 10)
    log.table.redeliver("s", CursorRedelivery(BitMap64([2, 3, 5]), 1, 50))
    core = attached(QueueDispatch(log.cursor), 1)
    assert offsets(log.run(core)) == [0, 1, 4]
    assert Waiting(WaitReason.DELAYED_MAX, None, 3) in core.explain(log.end)


def test_a_new_dispatcher_delivers_what_comes_before_a_delayed_message_without_waiting_for_it() -> None:
    log = Log([[5, 5, 5], [7]])
    log.table.redeliver("s", CursorRedelivery(BitMap64([2]), 1, 1_000, slots=b"\5\0"))
    assert offsets(log.run(attached(KeyOrderedDispatch(log.cursor), 1))) == [0, 1, 3]


def test_only_subscriptions_with_few_delayed_messages_go_on_while_the_broker_has_too_many(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(returned, "DELAYED_FEW", 2)
    log = Log([[0]] * 5)
    log.table.redeliver("s", CursorRedelivery(BitMap64([1, 2]), 1, 50))
    core = attached(QueueDispatch(log.cursor), 1)
    log.cursor.returned.broker_is_full = True
    assert offsets(log.run(core)) == [0]
    assert Waiting(WaitReason.BROKER_DELAYED_MAX, None, 2) in core.explain(log.end)
    log.ack(core, 1, (2, 3))
    assert offsets(log.run(core)) == [3, 4]


def test_other_consumers_get_the_slots_of_one_that_stops() -> None:
    log = Log([[0, 60_000]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    stopping = core.assignment.owner(0)
    assert stopping is not None
    log.run(core)
    core.stop(stopping)
    core.stop(stopping)
    log.store([100, 0])
    assert offsets(log.run(core)) == [2], "its own message of slot 0 comes first"
    log.ack(core, stopping, (0, 1))
    assert offsets(log.run(core)) == [3]
    core.stop(3 - stopping)
    log.store([100])
    assert log.run(core) == []
    core.lose(stopping)
    core.rejoin(stopping, [])
    core.credit(stopping, 10, 1000)
    log.ack(core, 3 - stopping, (1, 4))
    assert offsets(log.run(core), stopping) == [4]


def test_an_acknowledged_message_no_longer_delays_others_of_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log([[0, 60_000, 0, 60_000]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, credit=2)
    log.run(core)
    failed = BitMap64([0, 1])
    log.table.redeliver("s", CursorRedelivery(failed, 1, 50, False, core.slots_of(failed)))
    core.nack(1, 0, 2)
    core.credit(1, 9, 1000)
    assert offsets(log.run(core)) == []
    monkeypatch.setattr(
        "magnetar.shard.dispatch.key_ordered.DelayedSlots", None
    )  # It would go through all delayed messages.
    log.ack(core, 1, (0, 1))
    assert offsets(log.run(core)) == [2]


def test_a_consumer_with_a_slot_limit_gets_other_keys_at_once_and_the_busy_key_in_order() -> None:
    log = Log([[7] * 3000, list(range(100, 120))])
    core = attached(KeyOrderedDispatch(log.cursor), 1)
    core.limit_slots(1, 100)
    effects = log.run(core)
    assert offsets(effects) == [*range(100), *range(3000, 3020)]
    assert not any(isinstance(effect, CaughtUp) for effect in effects)
    assert core.explain(log.end) == [Waiting(WaitReason.DRAINING, 1, 1)]
    log.ack(core, 1, (0, 49))
    assert offsets(log.run(core)) == []
    log.ack(core, 1, (49, 50))
    assert offsets(log.run(core)) == list(range(100, 150))
    core.limit_slots(1, 0)
    assert offsets(log.run(core)) == list(range(150, 3000))


def test_the_backlog_of_one_key_does_not_stop_delivery_to_other_consumers() -> None:
    log = Log([[0] * 1000] * (3 * LOOK_AHEAD_PER_CONSUMER // 1000) + [[60_000]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2)
    busy = core.assignment.owner(0)
    assert busy != core.assignment.owner(60_000)
    core.pause(busy, True)
    assert offsets(log.run(core, check=False)) == [log.end - 1]
    assert len(core.waiting) == core.slot_waiting_max
    core.pause(busy, False)
    assert offsets(log.run(core, check=False), busy) == list(range(log.end - 1))


@pytest.mark.parametrize(("keyless", "delivered"), [([(0, 1)], [1, 2]), ([], [])])
def test_a_delayed_message_holds_up_its_slot_only_if_it_has_a_key(keyless, delivered) -> None:
    log = Log([[7]])
    core = attached(KeyOrderedDispatch(log.cursor), 1)
    log.run(core)
    failed = BitMap64([0])
    log.table.redeliver("s", CursorRedelivery(failed, 1, 50, False, core.slots_of(failed)))
    core.note_keyless(1, keyless)
    core.nack(1, 0, 1)
    log.table.stored(log.table.take())
    log.store([7, 7])
    assert offsets(log.run(core)) == delivered
    core.end_delays(50)
    assert offsets(log.run(core)) == [offset for offset in range(3) if offset not in delivered]
