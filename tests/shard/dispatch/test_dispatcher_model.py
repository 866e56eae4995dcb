"""Dispatchers against a naive model of each message's state."""

from array import array

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    consumes,
    initialize,
    invariant,
    precondition,
    rule,
)

from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.dispatch.dispatcher import CaughtUp, Deliver, Read
from magnetar.shard.dispatch.fair import FairDispatch
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.shard.dispatch.loaded import LoadedBatch, loaded_batches
from magnetar.shard.dispatch.offset_set import CHUNK
from magnetar.shard.dispatch.offset_set import indices as bit_indices
from magnetar.shard.dispatch.queue import RANGE_IN_BITS_MAX, QueueDispatch
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.selection import indices

BEGIN = 40 * CHUNK - 7
SLOTS = st.sampled_from([0, 1, 63, 20_000, 40_000, 65_535])
LOOK_AHEAD = 12


def a_batch(first_offset: int, slots: list[int]) -> LoadedBatch:
    columns = Columns([b"x" * 10] * len(slots))
    data = encode_batch(
        columns, producer_id=bytes(16), epoch=0, previous=-1, last=len(slots) - 1, slots=array("H", slots)
    )
    return LoadedBatch(first_offset, len(slots), data)


def sliced(batches: list[LoadedBatch]) -> list[LoadedBatch]:
    stored = [EntryBatch(one.first_offset, one.count, one.data) for one in batches]
    return loaded_batches(Span.of([StoredEntry(stored[0].first_offset, stored[-1].end_offset, 0, stored)]))


def every_fourth(batch: LoadedBatch) -> int:
    """The restriction of a consumer with a former filter."""
    return sum(1 << index for index in range(batch.count) if (batch.first_offset + index) % 4 == 0)


class ShortLookAhead(KeyOrderedDispatch):
    look_ahead_step = 3
    slot_waiting_max = 4

    def look_ahead(self) -> int:
        return LOOK_AHEAD


class QueueMachine(RuleBasedStateMachine):
    """A message is acknowledged, held by one consumer, or neither. This checks every effect."""

    consumers = Bundle("consumers")
    dispatcher: type[QueueDispatch] = QueueDispatch
    keyed = False

    @initialize()
    def begin(self) -> None:
        self.table = CursorTable()
        self.table.create("s", 1, SubscriptionType.QUEUE, BEGIN)
        self.cursor = self.table.cursor("s")
        self.core = self.dispatcher(self.cursor)
        self.batches: list[LoadedBatch] = []
        self.slots: dict[int, int] = {}
        self.end = BEGIN
        self.holder: dict[int, int] = {}
        self.counts: dict[int, int] = {}
        self.delayed: dict[int, int] = {}
        self.now_us = 0
        self.lost: set[int] = set()
        self.away: set[int] = set()
        self.stopped: set[int] = set()
        self.credits: dict[int, list[int]] = {}
        self.paused: set[int] = set()
        self.next_consumer = 0
        self.barred: set[int] = set()
        self.limits: dict[int, int] = {}
        self.per_key = 0
        self.pinned: set[int] = set()
        self.keyless: set[int] = set()
        self.restricted: set[int] = set()
        self.read: Read | None = None
        self.store([0, 1, 63, 20_000, 0, 65_535])
        self.store([1, 1, 0, 40_000])

    # Events

    @rule(slots=st.lists(SLOTS, min_size=1, max_size=9))
    def store(self, slots: list[int]) -> None:
        batch = a_batch(self.end, slots)
        self.batches.append(batch)
        self.slots.update(zip(range(self.end, batch.end_offset), slots, strict=True))
        self.keyless.update(offset for offset in range(self.end, batch.end_offset) if offset % 3 == 0)
        self.end = batch.end_offset

    @precondition(lambda self: len(self.credits) < 4)
    @rule(
        target=consumers,
        held=st.lists(st.tuples(st.integers(0, 40), st.integers(1, 10)), max_size=2),
        credit=st.integers(1, 8),
    )
    def attach(self, held: list[tuple[int, int]], credit: int) -> int:
        consumer = self.next_consumer
        self.next_consumer += 1
        ranges = [(BEGIN + start, min(BEGIN + start + count, self.end)) for start, count in held]
        ranges = [(start, end) for start, end in ranges if start < end]
        self.core.end_delays_of(ranges, self.now_us)
        for offset in set(self.delayed) - set(self.cursor.returned.delayed):
            assert self.delayed.pop(offset) <= self.now_us
            assert any(start <= offset < end for start, end in ranges)
        self.core.attach(consumer, ranges)
        for start, end in ranges:
            for offset in range(start, end):
                if not self.cursor.is_acked(offset) and offset not in self.delayed:
                    self.holder.setdefault(offset, consumer)
        self.credits[consumer] = [0, 0]
        self.credit(consumer, credit, 10_000)
        self.run_until_idle()
        return consumer

    @rule(consumer=consumes(consumers))
    def detach(self, consumer: int) -> None:
        lost = {offset for offset, holder in self.holder.items() if holder == consumer}
        self.nack(consumer, BEGIN, self.end - BEGIN, 1, 0, is_lost=True)
        self.lost |= lost
        self.core.detach(consumer)
        del self.credits[consumer]
        self.paused.discard(consumer)
        self.away.discard(consumer)
        self.stopped.discard(consumer)

    @rule(consumer=consumers, is_restricted=st.booleans())
    def replace_filter(self, consumer: int, is_restricted: bool) -> None:
        self.core.filter_replaced()
        self.core.restrict(consumer, every_fourth if is_restricted else None)
        (self.restricted.add if is_restricted else self.restricted.discard)(consumer)

    @rule(consumer=consumers)
    def stop(self, consumer: int) -> None:
        self.core.stop(consumer)
        self.stopped.add(consumer)

    @rule(consumer=consumers)
    def withdraw(self, consumer: int) -> None:
        self.core.withdraw(consumer)
        self.credits[consumer] = [0, 0]

    @rule(consumer=consumers)
    def lose(self, consumer: int) -> None:
        self.core.lose(consumer)
        self.away.add(consumer)

    @rule(consumer=consumers, data=st.data())
    def rejoin(self, consumer: int, data: st.DataObject) -> None:
        """It has some of the messages that were sent to it."""
        sent = sorted(offset for offset, holder in self.holder.items() if holder == consumer)
        held = data.draw(st.sets(st.sampled_from(sent))) if sent else set()
        self.core.rejoin(consumer, [(offset, offset + 1) for offset in sorted(held)])
        self.limits.pop(consumer, None)
        for offset in set(sent) - held:
            del self.holder[offset]
        self.away.discard(consumer)
        self.paused.discard(consumer)
        self.stopped.discard(consumer)
        self.credits[consumer] = [0, 0]
        self.credit(consumer, 5, 10_000)

    @rule(consumer=consumers, messages=st.integers(0, 20), size=st.sampled_from([10_000, 100, 0]))
    def credit(self, consumer: int, messages: int, size: int) -> None:
        if messages or size:
            self.core.credit(consumer, messages, size)
            if consumer in self.stopped:
                self.stopped.remove(consumer)
                self.credits[consumer] = [0, 0]
            self.credits[consumer][0] += messages
            self.credits[consumer][1] += size

    @rule(consumer=consumers, paused=st.booleans())
    def pause(self, consumer: int, paused: bool) -> None:
        if consumer not in self.away:
            self.core.pause(consumer, paused)
        if consumer not in self.away:
            (self.paused.add if paused else self.paused.discard)(consumer)

    @rule(consumer=consumers, start=st.integers(0, 60), count=st.integers(1, 4))
    def ack(self, consumer: int, start: int, count: int) -> None:
        start, end = BEGIN + start, min(BEGIN + start + count, self.end)
        if start < end:
            self.table.ack("s", 0, [(start, end)])
            self.core.acked(consumer, [(start, end)])
            for offset in range(start, end):
                self.holder.pop(offset, None)
                self.counts.pop(offset, None)
                self.delayed.pop(offset, None)

    @precondition(lambda self: self.end > BEGIN + 40)
    @rule(consumer=consumers, back=st.integers(1, 20))
    def ack_nearly_everything(self, consumer: int, back: int) -> None:
        """A range too long to be handled as a bitmap: everything below the end but a few."""
        end = self.end - back
        self.table.ack("s", end, [])
        self.core.acked(consumer, [(end - 2 * RANGE_IN_BITS_MAX, end)])
        for offset in range(BEGIN, end):
            self.holder.pop(offset, None)
            self.counts.pop(offset, None)
            self.delayed.pop(offset, None)

    @rule(consumer=consumers, take=st.integers(1, 10))
    def ack_what_it_holds(self, consumer: int, take: int) -> None:
        held = sorted(offset for offset, holder in self.holder.items() if holder == consumer)
        for offset in held[-take:] if take % 2 else held[:take]:
            self.ack(consumer, offset - BEGIN, 1)

    @rule(
        consumer=consumers,
        data=st.data(),
        count=st.integers(1, 5),
        counted=st.sampled_from([0, 1]),
        delay_us=st.integers(0, 3),
    )
    def nack_some(self, consumer: int, data: st.DataObject, count: int, counted: int, delay_us: int) -> None:
        held = sorted(offset for offset, holder in self.holder.items() if holder == consumer)
        if held:
            self.nack(consumer, data.draw(st.sampled_from(held)), count, counted, delay_us)

    @rule(consumer=consumers)
    def nack_all(self, consumer: int) -> None:
        self.nack(consumer, BEGIN, self.end - BEGIN, 1, 0)

    def nack(
        self, consumer: int, start: int, count: int, counted: int, delay_us: int, *, is_lost: bool = False
    ) -> None:
        """As the shell does it: the cursor first."""
        end = start + count
        given = {o for o, holder in self.holder.items() if holder == consumer and start <= o < end}
        offsets = self.core.pending_among(consumer, [(start, end)])
        assert set(offsets) == given
        if given and (counted or delay_us):
            slots = self.core.slots_of(offsets)
            due_us = self.now_us + delay_us if delay_us else 0
            self.table.redeliver("s", CursorRedelivery(offsets, counted, due_us, is_lost, slots))
            self.delayed.update(dict.fromkeys(given, due_us))
            self.core.note_keyless(consumer, [(offset, offset + 1) for offset in given & self.keyless])
        assert self.core.nack(consumer, start, end) == len(given)
        for offset in given:
            del self.holder[offset]
            self.counts[offset] = self.counts.get(offset, 0) + counted
            if counted:
                self.lost.discard(offset)

    @rule(steps=st.integers(0, 3))
    def wait(self, steps: int) -> None:
        """Everything is stored, and time passes."""
        self.table.stored(self.table.take())
        self.now_us += steps
        self.core.end_delays(self.now_us)
        self.delayed = {offset: due_us for offset, due_us in self.delayed.items() if due_us > self.now_us}

    @precondition(lambda self: self.end > BEGIN + 30)
    @rule(to=st.integers(0, 40))
    def seek(self, to: int) -> None:
        offset = min(BEGIN + to, self.end)
        self.table.seek("s", offset)
        self.core.seek(offset)
        self.holder.clear()
        self.counts.clear()
        self.delayed.clear()
        self.lost.clear()

    @rule(steps=st.integers(1, 3), size=st.sampled_from([1, 300, 100_000]))
    def run(self, steps: int, size: int) -> None:
        for _ in range(steps):
            self.step(size)

    @rule()
    def fail_read(self) -> None:
        if self.read is not None:
            self.core.read_failed(self.read)
            self.read = None

    @rule()
    def run_until_idle(self) -> None:
        """Without further events, everything that may be delivered is delivered."""
        self.wait(0)
        for _ in range(500):
            if self.step(100_000):
                continue
            if not self.core.begin_watch():
                break
            self.core.end_watch()
        else:
            raise AssertionError("never idle")
        self.check_idle()

    # Checks

    def step(self, size: int) -> bool:
        if self.read is not None:
            read, self.read = self.read, None
            found = [
                a_batch(b.first_offset, [self.slots[o] for o in range(b.first_offset, b.end_offset)])
                for b in self.batches
                if b.end_offset > read.offset
            ]
            assert found, "requested an offset that is not stored"
            self.core.loaded(read, found[:2] if read.offset % 3 == 0 else sliced(found[:5]))
            self.core.check(self.end)
        was_drained = self.core.is_drained(self.end)
        effects = self.core.dispatch(self.end, size)
        assert not (was_drained and effects), "the dispatch task would have skipped this pass"
        for effect in effects:
            if isinstance(effect, Deliver):
                self.check_delivery(effect)
            elif isinstance(effect, Read):
                self.read = effect
            elif isinstance(effect, CaughtUp):
                assert effect.offset == self.end
                assert not self.deliverable_to([one for one in self.credits if one not in self.stopped])
        return any(isinstance(effect, Deliver | Read) for effect in effects)

    def check_delivery(self, delivery: Deliver) -> None:
        credit = self.credits[delivery.consumer]
        assert credit[0] > 0
        assert credit[1] > 0
        assert delivery.consumer not in self.paused | self.stopped
        assert delivery.cursor_epoch == self.core.cursor_epoch
        first = delivery.batch.first_offset
        offsets = [first + index for index in indices(delivery.selection, delivery.batch.count)]
        assert delivery.messages == len(offsets) <= credit[0]
        credit[0] -= delivery.messages
        credit[1] -= delivery.batch.size_bytes
        counts = dict(zip(delivery.redeliveries[::2], delivery.redeliveries[1::2], strict=True))
        assert counts == {o - first: self.counts[o] for o in offsets if self.counts.get(o)}
        suspects = [offset for offset in offsets if self.is_suspect(offset)]
        assert len(suspects) + self.has_suspect(delivery.consumer) <= 1 or not suspects, "two suspects at once"
        for offset in offsets:
            assert BEGIN <= offset < self.end
            assert not self.cursor.is_acked(offset)
            assert offset not in self.holder, "two consumers have it"
            assert offset not in self.delayed, "too early"
            assert offset % 4 or delivery.consumer not in self.restricted, "only the new filter matches it"
            if self.keyed:
                self.check_order(offset, delivery.consumer)
            assert not self.is_held_back(self.slots[offset]), "beyond the limit per key, or before the ancestors"
            self.holder[offset] = delivery.consumer

    def check_order(self, offset: int, consumer: int) -> None:
        """Earlier messages of the slot are acknowledged or at this consumer, and no other consumer has any of it."""
        for other, slot in self.slots.items():
            if slot == self.slots[offset] and other != offset:
                assert self.holder.get(other, consumer) == consumer, "a slot at two consumers"
                if other < offset and not (other in self.keyless and other in self.delayed):
                    assert self.cursor.is_acked(other) or other in self.holder, "overtaken"

    def is_held_back(self, slot: int) -> bool:
        running = sum(self.slots[offset] == slot for offset in self.holder)
        return 0 < self.per_key <= running or (slot in self.barred and (self.keyed or self.per_key > 0))

    def can_take(self, consumer: int) -> bool:
        return min(self.credits[consumer]) > 0 and consumer not in self.paused | self.away | self.stopped

    def is_suspect(self, offset: int) -> bool:
        return offset in self.lost and self.counts.get(offset, 0) >= 2

    def has_suspect(self, consumer: int) -> bool:
        return any(holder == consumer and self.is_suspect(offset) for offset, holder in self.holder.items())

    def deliverable(self) -> list[int]:
        """Neither acknowledged, nor held, nor delayed, nor behind a delayed message of its slot."""
        first_delayed = (
            {self.slots[o]: o for o in sorted(self.delayed.keys() - self.keyless, reverse=True)} if self.keyed else {}
        )
        left = [o for o in range(BEGIN, self.end) if not self.cursor.is_acked(o) and o not in self.holder]
        left = [o for o in left if not self.is_held_back(self.slots[o])]
        return [o for o in left if o not in self.delayed and o < first_delayed.get(self.slots[o], self.end)]

    def deliverable_to(self, consumers: list[int]) -> list[int]:
        """Leaves out what must wait for a consumer that is not restricted."""
        found = self.deliverable()
        if not self.restricted or not self.restricted.issuperset(consumers):
            return found
        first = {self.slots[o]: o for o in reversed(found) if o % 4 == 0} if self.keyed else {}
        return [o for o in found if o % 4 and o < first.get(self.slots[o], self.end)]

    def check_idle(self) -> None:
        waiting = [o for o in range(BEGIN, self.end) if not self.cursor.is_acked(o) and o not in self.holder]
        able = [consumer for consumer in self.credits if self.can_take(consumer)]
        undelivered = self.deliverable_to(able)
        if self.keyed:
            self.check_idle_slots(undelivered, able)
        elif undelivered and able:
            self.check_takers(able)
        if waiting:
            assert self.core.explain(self.end), "idle for no reason"

    def check_takers(self, able: list[int]) -> None:
        for consumer in able:
            if own := self.deliverable_to([consumer]):
                first = own if self.core.reserved else own[:1]
                assert any(map(self.is_suspect, first)), "something could be delivered"
                assert self.has_suspect(consumer), "a suspect could be delivered"

    def check_idle_slots(self, undelivered: list[int], able: list[int]) -> None:
        if len(self.core.waiting) >= self.core.look_ahead() and not self.core.is_fair:  # type: ignore[attr-defined]
            return
        for offset in undelivered:
            owner = self.core.assignment.owner(self.slots[offset])  # type: ignore[attr-defined]
            elsewhere = {self.holder[o] for o in self.holder if self.slots[o] == self.slots[offset]} - {owner}
            is_busy = self.limits.get(owner) and self.holds(owner, self.slots[offset]) > self.limits[owner] // 2
            is_blocked = elsewhere or is_busy or self.has_suspect(owner)
            assert is_blocked or owner not in able, "something could be delivered"
            if not self.restricted and owner not in self.pinned:
                is_running = any(self.slots[other] == self.slots[offset] for other in self.holder)
                idle = [one for one in able if one not in self.pinned and not self.has_suspect(one)]
                assert is_running or not idle, "it waits for a busy consumer beside an idle one"

    def holds(self, consumer: int, slot: int) -> int:
        return sum(holder == consumer and self.slots[offset] == slot for offset, holder in self.holder.items())

    @invariant()
    def invariants_hold(self) -> None:
        self.core.check(self.end)
        assert {o for c in self.core.consumers.values() for o in c.pending} == set(self.holder)
        for consumer in self.core.consumers.values():
            assert all(self.holder[offset] == consumer.id for offset in consumer.pending)


class SlotMachine(QueueMachine):
    @rule(is_fair=st.booleans(), per_key=st.integers(0, 3))
    def set_fair(self, is_fair: bool, per_key: int) -> None:
        self.per_key = per_key
        self.core.set_fair(is_fair or not self.keyed, per_key)

    @rule(slots=st.sets(SLOTS))
    def bar(self, slots: set[int]) -> None:
        """Ancestors of the shard hold these back."""
        self.barred = slots
        self.core.bar(sum(1 << slot for slot in slots))

    def check_idle(self) -> None:
        super().check_idle()
        unacked = [offset for offset in range(BEGIN, self.end) if not self.cursor.is_acked(offset)]
        left = self.core.slots_left(self.end)  # type: ignore[attr-defined]
        if left is not None:
            assert set(bit_indices(left)) >= {self.slots[offset] for offset in unacked}
            assert unacked or not left or self.core.has_rounds


class FairMachine(SlotMachine):
    dispatcher = FairDispatch

    @rule()
    def become_plain_and_fair_again(self) -> None:
        for kind in (QueueDispatch, FairDispatch):
            former, self.core = self.core, kind(self.cursor)
            self.core.adopt(former)
            self.core.bar(former.barred)
            self.core.check(self.end)
        self.core.set_fair(True, self.per_key)
        self.read = None

    def check_takers(self, able: list[int]) -> None:
        if self.restricted & self.credits.keys() and self.credits.keys() - self.restricted - self.stopped:
            able = [consumer for consumer in able if consumer not in self.restricted]
        for consumer in able:
            assert self.has_suspect(consumer) or not self.deliverable_to([consumer]), "something could be delivered"


class KeyOrderedMachine(SlotMachine):
    dispatcher = ShortLookAhead
    keyed = True

    @rule(consumer=QueueMachine.consumers)
    def pin(self, consumer: int) -> None:
        self.core.pin(consumer)
        self.pinned.add(consumer)

    def check_order(self, offset: int, consumer: int) -> None:
        super().check_order(offset, consumer)
        if self.limits.get(consumer):
            assert self.holds(consumer, self.slots[offset]) < self.limits[consumer], "beyond the consumer's limit"

    @rule(consumer=QueueMachine.consumers, messages_max=st.integers(0, 3))
    def limit_slots(self, consumer: int, messages_max: int) -> None:
        self.limits[consumer] = messages_max
        self.core.limit_slots(consumer, messages_max)


class StreamMachine(RuleBasedStateMachine):
    """One consumer gets everything in order, from the floor on when it becomes the active one."""

    consumers = Bundle("consumers")

    @initialize()
    def begin(self) -> None:
        self.table = CursorTable()
        self.table.create("s", 1, SubscriptionType.STREAM, BEGIN)
        self.cursor = self.table.cursor("s")
        self.core = StreamDispatch(self.cursor)
        self.batches: list[LoadedBatch] = []
        self.end = BEGIN
        self.order: list[int] = []
        self.credits: dict[int, list[int]] = {}
        self.got: list[int] = []
        self.epoch = self.core.cursor_epoch
        self.next_consumer = 0
        self.read: Read | None = None

    @rule(count=st.integers(1, 9))
    def store(self, count: int) -> None:
        self.batches.append(a_batch(self.end, [5] * count))
        self.end += count

    @precondition(lambda self: len(self.order) < 4)
    @rule(target=consumers)
    def attach(self) -> int:
        consumer = self.next_consumer
        self.next_consumer += 1
        self.core.attach(consumer)
        self.order.append(consumer)
        self.credits[consumer] = [0, 0]
        if len(self.order) == 1:
            self.restarted()
        return consumer

    @rule(consumer=consumes(consumers))
    def detach(self, consumer: int) -> None:
        self.core.detach(consumer)
        was_active = self.order[0] == consumer
        self.order.remove(consumer)
        if was_active:
            self.restarted()

    @rule(consumer=consumers, messages=st.integers(1, 20))
    def credit(self, consumer: int, messages: int) -> None:
        self.core.credit(consumer, messages, 10_000)
        self.credits[consumer][0] += messages
        self.credits[consumer][1] += 10_000

    @rule(back=st.integers(0, 10))
    def ack(self, back: int) -> None:
        floor = max(self.cursor.floor, (self.got[-1] + 1 if self.got else 0) - back)
        self.table.ack("s", floor, [])
        self.core.acked(None, [(0, floor)])

    @rule(start=st.integers(0, 30))
    def ack_one(self, start: int) -> None:
        if BEGIN + start < self.end:
            self.table.ack("s", 0, [(BEGIN + start, BEGIN + start + 1)])
            self.core.acked(None, [(BEGIN + start, BEGIN + start + 1)])

    @rule(to=st.integers(0, 40))
    def seek(self, to: int) -> None:
        offset = min(BEGIN + to, self.end)
        self.table.seek("s", offset)
        self.core.seek(offset)
        self.restarted()

    @rule(size=st.sampled_from([1, 300, 100_000]))
    def run(self, size: int) -> None:
        self.step(size)

    @rule()
    def run_until_idle(self) -> None:
        for _ in range(500):
            if not self.step(100_000):
                break
        else:
            raise AssertionError("never idle")
        if self.order and min(self.credits[self.order[0]]) > 0:
            rest = range(self.got[-1] + 1 if self.got else self.cursor.floor, self.end)
            assert all(self.cursor.is_acked(offset) for offset in rest), "something could be delivered"

    def restarted(self) -> None:
        self.got = []
        assert self.core.cursor_epoch > self.epoch
        self.epoch = self.core.cursor_epoch

    def step(self, size: int) -> bool:
        if self.read is not None:
            read, self.read = self.read, None
            self.core.loaded(read, [batch for batch in self.batches if batch.end_offset > read.offset][:2])
        effects = self.core.dispatch(self.end, size)
        for effect in effects:
            if isinstance(effect, Deliver):
                self.check_delivery(effect)
            elif isinstance(effect, Read):
                self.read = effect
        self.core.check(self.end)
        return any(isinstance(effect, Deliver | Read) for effect in effects)

    def check_delivery(self, delivery: Deliver) -> None:
        assert delivery.consumer == self.order[0]
        assert delivery.cursor_epoch == self.epoch
        assert min(self.credits[delivery.consumer]) > 0
        self.credits[delivery.consumer][0] -= delivery.messages
        self.credits[delivery.consumer][1] -= delivery.batch.size_bytes
        offsets = [delivery.batch.first_offset + index for index in indices(delivery.selection, delivery.batch.count)]
        assert not any(self.cursor.is_acked(offset) for offset in offsets)
        after = self.got[-1] + 1 if self.got else self.cursor.floor
        assert all(self.cursor.is_acked(offset) for offset in range(after, offsets[0]))
        missing = set(range(offsets[0], offsets[-1])) - set(offsets)
        assert all(self.cursor.is_acked(offset) for offset in missing)
        self.got += offsets


SETTINGS = settings(max_examples=60, stateful_step_count=60, deadline=None)

TestQueue = pytest.mark.slow(QueueMachine.TestCase)
TestQueue.settings = SETTINGS
TestKeyOrdered = pytest.mark.slow(KeyOrderedMachine.TestCase)
TestKeyOrdered.settings = SETTINGS
TestFair = pytest.mark.slow(FairMachine.TestCase)
TestFair.settings = SETTINGS
TestStream = StreamMachine.TestCase
TestStream.settings = SETTINGS
