"""Dispatch for a key-ordered queue subscription, in which only one consumer at a time holds a slot's messages.

A slot is the 16-bit hash of a key. `dispatcher.py` defines the message states *pending*, *waiting*, *delayed* and
*withheld*. Order is kept per slot rather than per key, so anything that blocks a key also blocks the few other keys in
its slot. Rules:

1. Groups of slots are assigned evenly to the consumers. When a consumer attaches or detaches, as few groups as possible
   move.
2. A slot is *draining* while some of its messages are pending at a consumer that it is not assigned to. No message of
   the slot is delivered until those messages are acknowledged or released.
3. A message has to wait in three cases: its slot is draining, an earlier message of its slot is waiting, or its
   consumer has no *allowance* (the consumer is out of credit or holds too many messages). These messages are kept
   together with the messages to be redelivered. All waiting messages are delivered lowest offset first, each to the
   consumer of its slot. A slot's messages are therefore always delivered in offset order.
4. A delayed message causes later messages of its slot to be withheld. The message's slot is stored with the delay, so a
   new owner of the shard knows which slot to withhold without reading the message. The exception is a message that was
   nacked before its slot was known, which the new owner has to read. Messages withheld behind a delay are kept apart
   from the waiting messages. Otherwise one failing key would soon reach the limit on waiting messages (rule 6 below),
   which stops all keys.
5. After a split or merge, a slot is blocked until its older messages in the shard's ancestors are consumed. All
   messages of such a slot are withheld.
6. The dispatcher scans past blocked messages to find deliverable ones. This *look-ahead* stops when `look_ahead()`
   messages are waiting. Below that limit, no slot blocks another. So that one busy key cannot use up the limit, new
   messages are withheld if their slot already has `slot_waiting_max` waiting messages.
7. A consumer may limit how many messages of one slot it holds (see `slot_limit.py`). The excess is withheld too.
8. A delayed message withholds nothing if its consumer reported that the message has no key. The broker cannot tell
   whether a message has a key, because it does not unpack batches. The report is not stored, so a new owner withholds
   the later messages of the slot until the delay ends. A postponed message always counts as having no key, so
   later messages can overtake it. A leased message therefore withholds the earlier messages of its slot too.
9. The header of a batch from a Kafka client has only one slot, so the slots of its records are derived from their keys.
   Older brokers stored the header's slot with delays and leases, so those messages are read again.
10. A message that its restricted consumer must not receive is withheld, and so are the later messages of its slot. From
    then on, restricted consumers have slots only while there is no other consumer.

Whole batches are processed with bytes.translate and integer bit sets. Messages are handled individually only when they
are waiting or their slot is draining.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import pack_slots
from magnetar.shard.dispatch.dispatcher import (
    Deliver,
    DispatchConsumer,
    Effect,
    Read,
    Waiting,
    WaitReason,
)
from magnetar.shard.dispatch.loaded import LoadedBatch, Restriction
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet, first_bit, indices, lowest, pieces_of
from magnetar.shard.dispatch.queue import QueueCursor, QueueDispatch
from magnetar.shard.dispatch.slot_assignment import (
    CLEAR,
    ONLY,
    SET,
    UNASSIGNED,
    Assignment,
    SlotIndex,
    bits_of,
    digits_of,
    slots_in,
)
from magnetar.shard.dispatch.slot_limit import SlotLimit
from magnetar.wire.slots import SLOTS

LOOK_AHEAD_PER_CONSUMER = 4_000
LOOK_AHEAD_MAX = 40_000
"""The number of waiting messages at which look-ahead stops, which bounds the memory used by a blocked slot."""

LOOK_AHEAD_STEP = 1_000
"""Minimum number of messages examined per step, even at the look-ahead limit. This avoids tiny deliveries."""

WITHHELD_SPAN_MAX = 4_000_000
"""The scan stops this many offsets after the first withheld message.

This bounds the memory used by withheld messages.
"""

BLOCKED_PARTS_MAX = 40_000
"""A second bound on the memory used by withheld messages, for when ancestor shards block many slots.

The log is divided into parts of SLOT_PART offsets. A slot takes about 500 bytes for each part in which it has withheld
messages, and this constant limits the total number of such parts.
"""

SLOT_PART = 65_536

DELAYED_READ_MAX = 1_000
"""Maximum number of delayed messages with an unknown slot that are read before delivery starts.

There can be more only if the subscription was not key-ordered when the messages were nacked. In that case the messages
are not read, and all delays other than leases end immediately.
"""

RELEASED_MAX = 1_000
"""Maximum number of a slot's withheld messages that are released at a time."""


class KeyOrderedDispatch(QueueDispatch):
    """A queue dispatcher in which two consumers never hold messages of the same slot at the same time.

    Attributes:
        ready: For each consumer, the waiting messages of its slots, excluding draining slots.
        parked: The waiting messages of draining slots.
        stuck: For each consumer, its pending messages whose slots are now assigned to another consumer.
        draining: For each slot with stuck messages, the number of stuck messages per consumer.
        delayed: The delayed messages, by slot, except those in `keyless`.
        keyless: The delayed messages that are known to have no key.
        delayed_count: The number of delayed messages whose slot is known.
        limits: The per-slot limits of the consumers that have one.
        busy: The slots whose messages are withheld because their consumer has reached its per-slot limit.
        withheld: By slot, the messages that are blocked by ancestors, or that follow a delayed or withheld message.
            They do not count as waiting, and some may already be acknowledged.
        withheld_from: A lower bound on the offsets of all withheld messages.
        refused: By slot, the first message that is withheld because its consumer is restricted.
        freed: The slots whose withheld messages may become waiting messages in the next pass.
        drained: The slots that finished draining since the last pass. Their messages are still parked.
        waiting_slots: The number of waiting messages per slot.
        blocked: "1" for each slot that is draining, is blocked by ancestors, or has waiting, delayed or withheld
            messages. No new message of such a slot may be delivered.
        unknown: The pending messages whose slot is unknown because their consumer held them before it attached. Nothing
            is delivered until their slots have been read.
    """

    look_ahead_step = LOOK_AHEAD_STEP
    slot_waiting_max = RELEASED_MAX

    def __init__(
        self,
        cursor: QueueCursor,
        first_slot: int = 0,
        last_slot: int = SLOTS - 1,
    ) -> None:
        super().__init__(cursor)
        self.assignment = Assignment(first_slot, last_slot)
        self._own_slots = (1 << last_slot + 1) - (1 << first_slot)
        self.slots = SlotIndex()
        self.ready: dict[int, OffsetSet] = {}
        self.parked = OffsetSet()
        self.stuck: dict[int, OffsetSet] = {}
        self.draining: dict[int, dict[int, int]] = {}
        self.drained: set[int] = set()
        self.waiting_slots: Counter[int] = Counter()
        self.blocked = bytearray(b"0" * SLOTS)
        self.unknown = OffsetSet()
        self.delayed: dict[int, BitMap64] = {}
        self.keyless = cursor.returned.postponed
        self.delayed_count = 0
        self.limits: dict[int, SlotLimit] = {}
        self.busy: set[int] = set()
        self.withheld: dict[int, BitMap64] = {}
        self.withheld_from = 0
        self.freed: set[int] = set()
        self.refused: dict[int, int] = {}
        self._refused_offsets = BitMap64()
        self._avoids_restricted = False
        self._blocked_slots = b""
        without_slot = cursor.returned.delayed - BitMap64(cursor.returned.slots) - cursor.returned.leases.offsets
        if len(without_slot) > DELAYED_READ_MAX:
            cursor.returned.end_all_delays()
        # These slots may have come from the header of a Kafka batch, so their messages are read again.
        for offset in [offset for offset, slot in cursor.returned.slots.items() if slot == first_slot]:
            del cursor.returned.slots[offset]
        self._find_delayed()

    # Events

    def attach(self, consumer: int, held: Sequence[tuple[int, int]] = ()) -> None:
        self._release_held(held)
        super().attach(consumer, held)
        self._reassign()
        self._rebuild_indices()

    def rejoin(self, consumer: int, held: Sequence[tuple[int, int]]) -> None:
        self._release_held(held)
        super().rejoin(consumer, held)
        self._reassign()
        # Remove the per-slot limit. The consumer sends it again with its next credit grant.
        self.limit_slots(consumer, 0)
        self._rebuild_indices()

    def limit_slots(self, consumer: int, messages_max: int) -> None:
        old = self.limits.get(consumer)
        if messages_max == (0 if old is None else old.messages_max):
            return
        self.limits.pop(consumer, None)
        self.freed |= self.busy
        self.busy.clear()
        if messages_max:
            limit = self.limits[consumer] = SlotLimit(messages_max, self.slots)
            for start, bits in self.consumers[consumer].pending.pieces():
                limit.add(start, bits & ~self.unknown.window(start, CHUNK))

    def note_keyless(self, consumer: int, ranges: Sequence[tuple[int, int]]) -> None:
        self.keyless |= self.pending_among(consumer, ranges) & self.cursor.returned.delayed

    def credit(self, consumer: int, messages: int, size_bytes: int) -> None:
        super().credit(consumer, messages, size_bytes)
        if consumer not in self.assignment.index and self._reassign():  # The consumer may have been stopped.
            self._rebuild_indices()

    def restrict(self, consumer: int, restriction: Restriction | None) -> None:
        super().restrict(consumer, restriction)
        if self._reassign():
            self._rebuild_indices()

    def filter_replaced(self) -> None:
        super().filter_replaced()
        self._avoids_restricted = False
        self._free_refused()
        if self._reassign():
            self._rebuild_indices()

    def stop(self, consumer: int) -> None:
        """Stops delivering to the consumer and reassigns its slots."""
        super().stop(consumer)
        self._reassign()
        self._rebuild_indices()

    def detach(self, consumer: int) -> None:
        super().detach(consumer)
        self.limits.pop(consumer, None)
        self._reassign()
        self._rebuild_indices()

    def _reassign(self) -> bool:
        """Lets the consumers that should have slots join the assignment, and the others leave it.

        Returns whether anything changed. The caller must then rebuild the indices.
        """
        wanted = [one.id for one in self.consumers.values() if not one.credits.is_stopped]
        if self._avoids_restricted:
            wanted = [one for one in wanted if self.consumers[one].restriction is None] or wanted
        leaving = sorted(self.assignment.index.keys() - wanted)
        joining = [one for one in wanted if one not in self.assignment.index]
        for consumer in leaving:
            self.assignment.leave(consumer)
        for consumer in joining:
            self.assignment.join(consumer)
        if leaving or joining:
            self._free_refused()
        return bool(leaving or joining)

    def _free_refused(self) -> None:
        """Has the refused messages offered again. Those whose consumer is still restricted are withheld again."""
        self.freed.update(self.refused)
        self.refused.clear()
        self._refused_offsets.clear()

    def acked(self, consumer: int | None, ranges: Sequence[tuple[int, int]]) -> None:
        super().acked(consumer, ranges)
        if self.delayed_count != len(self.cursor.returned.slots):
            self._forget_delayed()
        if self.refused and any(self._refused_offsets.range_cardinality(start, end) for start, end in ranges):
            self._free_refused()

    def set_held(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Sets the held messages. They are never passed over, because later messages of their keys must wait."""
        self.held = ranges

    def hold_aborted(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Does nothing, because held messages have kept their places."""

    def awaits_holds(self) -> bool:
        return any(self._without_consumer(self.held))

    def slots_of(self, offsets: BitMap64) -> bytes:
        """Returns the packed slots of these messages.

        The result is empty if any slot is unknown. In that case nothing is delivered until the messages have been read.
        """
        return pack_slots(offsets, {offset: self.slots[offset] for offset in offsets if offset not in self.unknown})

    def look_ahead(self) -> int:
        """Returns the number of waiting messages at which the look-ahead stops."""
        return min(LOOK_AHEAD_MAX, LOOK_AHEAD_PER_CONSUMER * max(1, len(self.consumers)))

    def is_drained(self, end_offset: int) -> bool:
        return False  # A pass also moves slots between consumers.

    def _at_end(self, end_offset: int) -> bool:
        return super()._at_end(end_offset) and not self.freed and not self.busy

    def bar(self, slots: int) -> None:
        freed, more = self.barred & ~slots, slots & ~self.barred
        super().bar(slots)
        self._blocked_slots = digits_of(slots) if slots else b""
        self.freed.update(slot for slot in self.withheld if freed >> slot & 1)
        for start, bits in self.waiting.pieces() if more else ():
            behind = self._behind(start, bits)
            self._remove_waiting(start, behind)
            self._withhold(start, behind)
        self._rebuild_indices()

    # Decisions

    def slots_left(self, end_offset: int) -> int | None:
        """Returns the slots with unacknowledged messages as a bit set, or None if some messages were not examined."""
        is_read = min(self.position, self.cursor.next_unacked(self.position)) >= end_offset
        if not is_read or self.unknown or self._has_delays_without_slot:
            return None
        left = bytearray(b"0" * SLOTS)
        keyless = (slot for offset, slot in self.cursor.returned.slots.items() if offset in self.keyless)
        for slot in (*self.waiting_slots, *self.delayed, *self.withheld, *keyless):
            left[slot] = SET
        for consumer in self.consumers.values():
            for offset in consumer.pending:
                left[self.slots[offset]] = SET
        return bits_of(left)

    def explain(self, end_offset: int) -> list[Waiting]:
        if self._are_all_blocked and self.consumers:
            return [Waiting(WaitReason.ANCESTORS)]
        causes = super().explain(end_offset)
        barred = sum(self._is_blocked(slot) for slot in self.withheld) if self.barred else 0
        if barred:
            causes.append(Waiting(WaitReason.ANCESTORS, None, barred))
        if self.refused:
            messages = sum(len(self.withheld.get(slot, ())) for slot in self.refused)
            causes.append(Waiting(WaitReason.FORMER_FILTER, None, messages))
        slots: Counter[int] = Counter()
        for slot, holders in self.draining.items():
            if slot in self.waiting_slots:
                slots.update(holders.keys())
        for consumer, limit in self.limits.items():
            slots.update(consumer for slot in self.busy if slot in limit.counts)
        causes += [Waiting(WaitReason.DRAINING, consumer, count) for consumer, count in slots.items()]
        if len(self.waiting) >= self.look_ahead() and self.consumers:
            causes.append(Waiting(WaitReason.LOOK_AHEAD, None, len(self.waiting)))
        elif self.consumers and self.position < end_offset and self._is_too_far():
            causes.append(Waiting(WaitReason.LOOK_AHEAD, None, sum(map(len, self.withheld.values()))))
        return causes

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        self._plan_for_assignment(end_offset, bytes_max, effects)
        if self.refused and self._reassign():
            self._rebuild_indices()
            if not effects:  # Otherwise another pass follows.
                self._plan_for_assignment(end_offset, bytes_max, effects)

    def _plan_for_assignment(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        if self._are_all_blocked or not self.has_capacity:
            return
        if not self._load_delayed_slots() or not self._load_held_slots():
            return
        self._unpark()
        bytes_max = self._deliver_ready(bytes_max, effects)
        while self.freed and bytes_max > 0:
            self._release_freed()
            bytes_max = self._deliver_ready(bytes_max, effects)
        while bytes_max > 0 and self._may_look_ahead():
            batch = self._batch_at_position(end_offset)
            if batch is None:
                return
            deliveries = self._deliver_new(batch)
            effects.extend(deliveries)
            bytes_max -= sum([delivery.batch.size_bytes for delivery in deliveries])
            # `_deliver_new` holds back every message of a slot that has a delayed message. Messages that precede the
            # delayed message need not wait, so deliver them now.
            if self.delayed:
                bytes_max = self._deliver_ready(bytes_max, effects)

    def _deliver_ready(self, bytes_max: int, effects: list[Effect]) -> int:
        """Delivers waiting messages in offset order, within each consumer's allowance.

        Returns the bytes that the pass may still deliver.
        """
        has_suspect: set[int] = set()
        while bytes_max > 0:
            able = [
                consumer
                for consumer in self.consumers.values()
                if self.ready[consumer.id] and consumer.id not in has_suspect and self._allowance(consumer) > 0
            ]
            if not able:
                break
            consumer = min(able, key=lambda consumer: self.ready[consumer.id].first())
            offset = self.ready[consumer.id].first()
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                break
            bits = self.ready[consumer.id].window(batch.first_offset, batch.count)
            acked = bits & ~self._unacked(batch)
            bits ^= acked
            if self.delayed or self.withheld:
                behind = self._behind(batch.first_offset, bits)
                self._remove_waiting(batch.first_offset, behind)
                self._withhold(batch.first_offset, behind)
                bits ^= behind
            if self.cursor.returned.lost and bits:
                bits = self._within_suspects(consumer, batch, bits)
                if not bits:
                    has_suspect.add(consumer.id)
            bits, excess = self._admit(consumer, batch, bits)
            if excess:
                self._remove_waiting(batch.first_offset, excess)
            self.waiting.remove(batch.first_offset, bits | acked)
            self._unindex_waiting([self.ready[consumer.id]], batch.first_offset, bits | acked)
            self._drop_finished(batch)
            if bits:
                effects.append(delivery := self._deliver_pending(consumer, batch, bits))
                bytes_max -= delivery.batch.size_bytes
        return bytes_max

    def _admit(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> tuple[int, int]:
        """Returns the messages to deliver to the consumer now, and the messages that are withheld instead."""
        start, limit = batch.first_offset, self.limits.get(consumer.id)
        refused = 0 if consumer.restriction is None else self._withhold_refused(start, bits, consumer.refused(batch))
        bits ^= refused
        allowance = max(self._allowance(consumer), 0)
        fitting = self._fitting(consumer, batch, bits, allowance)
        most = consumer.portion(batch, fitting, min(allowance, fitting.bit_count()))
        allowed = self._within_limits(consumer, batch, most)
        if limit is None:
            return lowest(bits, allowed), refused
        chosen, excess = limit.admit(start, bits, allowed)
        self._withhold(start, excess)
        self.busy.update(self.slots[start + index] for index in indices(excess))
        return chosen, excess | refused

    def _withhold_refused(self, start: int, bits: int, refused: int) -> int:
        """Withholds those of the messages that are refused or follow a refused one in their slot, and returns them."""
        if not bits & refused:
            return 0
        for index in indices(bits & refused):
            slot, offset = self.slots[start + index], start + index
            if offset < self.refused.get(slot, offset + 1):
                self.refused[slot] = offset
                self._refused_offsets.add(offset)
        found = 0
        for index in indices(bits):
            if self.refused.get(self.slots[start + index], start + index + 1) <= start + index:
                found |= 1 << index
        self._avoids_restricted = True
        self._withhold(start, found)
        return found

    def _may_look_ahead(self) -> bool:
        """Returns whether the scan should continue past blocked messages.

        It continues if no look-ahead limit is reached and some consumer could receive messages but has none ready.
        """
        if len(self.waiting) >= self.look_ahead() or self._gets_nothing_new or self._is_too_far():
            return False
        return any(not self.ready[c.id] and self._allowance(c) > 0 for c in self.consumers.values())

    def _deliver_new(self, batch: LoadedBatch) -> list[Deliver]:
        """Delivers or holds back the batch's messages from the position onward, and advances the position."""
        self._record_slots(batch)
        bits = self._unseen(batch)
        if self.held_ahead:
            bits &= ~self.held_ahead.window(batch.first_offset, batch.count)
        looked_at = lowest(bits, max(self.look_ahead() - len(self.waiting), self.look_ahead_step))
        rest = bits ^ looked_at
        self._advance(batch.first_offset + first_bit(rest) if rest else batch.end_offset)
        held_back = looked_at
        deliveries: list[Deliver] = []
        free = looked_at & ~self._blocked_bits(batch) if looked_at else 0
        for consumer in self._consumers_of(batch) if free else []:
            mine = free & bits_of(batch.owners.translate(ONLY[self.assignment.index[consumer.id]]))
            if self.cursor.returned.lost:
                mine = self._within_suspects(consumer, batch, mine)
            chosen, excess = self._admit(consumer, batch, mine)
            held_back ^= chosen | excess
            if chosen:
                deliveries.append(self._deliver_pending(consumer, batch, chosen))
        if held_back:
            crowded = self._crowded(batch.first_offset, held_back)
            self._withhold(batch.first_offset, crowded)
            self._add_waiting(batch.first_offset, held_back ^ crowded)
        self._drop_finished(batch)
        return deliveries

    def _crowded(self, start: int, bits: int) -> int:
        """Returns the new messages that would give their slot more than `slot_waiting_max` waiting messages."""
        if len(self.waiting) + bits.bit_count() <= self.slot_waiting_max:
            return 0
        found = 0
        added: Counter[int] = Counter()
        for index in indices(bits):
            slot = self.slots[start + index]
            added[slot] += 1
            if self.waiting_slots[slot] + added[slot] > self.slot_waiting_max:
                found |= 1 << index
        return found

    def _record_slots(self, batch: LoadedBatch) -> None:
        """Records the slots of the batch's messages and looks up their consumers."""
        if batch.slots is None:
            batch.slots = slots_in(batch.batches, self.assignment.first_slot, self.assignment.width)
        if self.slots.crowded():
            self._drop_slots()
        self.slots.record(batch.first_offset, batch.slots)
        if batch.owners_of != self.assignment.version:
            batch.owners = bytes(map(self.assignment.table.__getitem__, batch.slots))
            batch.owners_of = self.assignment.version

    def _load_held_slots(self) -> bool:
        """Returns whether the slots of all pending messages are known. If not, requests the next missing batch."""
        while (offset := self.unknown.first()) >= 0:
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                return False
            self._record_slots(batch)
            self._drain_held(batch)
        return True

    def _drain_held(self, batch: LoadedBatch) -> None:
        first, held = batch.first_offset, self.unknown.window(batch.first_offset, batch.count)
        self.unknown.remove(first, held)
        for consumer in self.consumers.values():
            theirs = held & consumer.pending.window(first, batch.count)
            if theirs:
                self._drain(consumer.id, first, theirs & ~self._assigned_bits(consumer.id, batch.owners))
                if consumer.id in self.limits:
                    self.limits[consumer.id].add(first, theirs)
        if any(slot in self.waiting_slots for slot in self.draining):
            self._rebuild_indices()

    def _consumers_of(self, batch: LoadedBatch) -> list[DispatchConsumer]:
        return [self.consumers[self.assignment.consumer_at[at]] for at in sorted(set(batch.owners)) if at != UNASSIGNED]

    def _blocked_bits(self, batch: LoadedBatch) -> int:
        if not (self.waiting_slots or self.draining or self.delayed or self.withheld or self.barred):
            return 0
        assert batch.slots is not None
        return bits_of(bytes(map(self.blocked.__getitem__, batch.slots)))

    # Waiting messages

    def _add_waiting(self, start: int, bits: int) -> None:
        if self.delayed or self.withheld or self.barred:
            behind = self._behind(start, bits)
            self._withhold(start, behind)
            bits ^= behind
        self._let_wait(start, bits)

    def _let_wait(self, start: int, bits: int) -> None:
        super()._add_waiting(start, bits)
        slots, owner, waiting, draining = self.slots, self.assignment.owner, self.waiting_slots, self.draining
        parked = 0
        ready: dict[int, int] = {}
        for index in indices(bits):
            slot = slots[start + index]
            waiting[slot] += 1
            self.blocked[slot] = SET
            if slot in draining:
                parked |= 1 << index
            elif (consumer := owner(slot)) is not None:
                ready[consumer] = ready.get(consumer, 0) | 1 << index
        self.parked.add(start, parked)
        for consumer, theirs in ready.items():
            self.ready[consumer].add(start, theirs)

    def _remove_waiting(self, start: int, bits: int) -> None:
        removed = self.waiting.remove(start, bits)
        self._unindex_waiting([*self.ready.values(), self.parked], start, removed)

    def _remove_waiting_range(self, start: int, end: int) -> None:
        for piece, bits in self.waiting.take_range(start, end):
            self._unindex_waiting([*self.ready.values(), self.parked], piece, bits)

    def _unindex_waiting(self, sets: Iterable[OffsetSet], start: int, bits: int) -> None:
        """Updates the indices for messages that are no longer waiting. Each of them was in one of `sets`."""
        for offsets in sets:
            offsets.remove(start, bits)
        slots, waiting = self.slots, self.waiting_slots
        for index in indices(bits):
            slot = slots[start + index]
            left = waiting[slot] - 1
            if left:
                waiting[slot] = left
                continue
            del waiting[slot]
            self._unblock(slot)

    def _unblock(self, slot: int) -> None:
        """Re-evaluates a slot after one of the reasons for blocking its new messages has gone."""
        if slot in self.withheld:
            self.freed.add(slot)
        elif not (
            slot in self.draining or slot in self.waiting_slots or slot in self.delayed or self._is_blocked(slot)
        ):
            self.blocked[slot] = CLEAR

    # Delayed messages

    @property
    def _has_delays_without_slot(self) -> bool:
        returned = self.cursor.returned
        return bool(returned.delays) and len(returned.slots) != len(returned.delayed)

    def _load_delayed_slots(self) -> bool:
        """Like `_load_held_slots`, but for delayed messages."""
        returned = self.cursor.returned
        for offset in returned.delayed - BitMap64(returned.slots) if self._has_delays_without_slot else ():
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                return False
            self._record_slots(batch)
            returned.slots[offset] = self.slots[offset]
            self._add_delayed(offset, self.slots[offset])
        return True

    def _needed(self, batch: LoadedBatch) -> bool:
        return super()._needed(batch) or self._has_delays_without_slot

    def _find_delayed(self) -> None:
        """Rebuilds the index of delayed messages from the cursor."""
        before, self.delayed, self.delayed_count = self.delayed, {}, 0
        self.keyless &= self.cursor.returned.delayed
        for offset, slot in self.cursor.returned.slots.items():
            self._add_delayed(offset, slot)
        self._delays_ended(before)

    def _forget_delayed(self) -> None:
        """Removes acknowledged messages from the index of delayed messages."""
        left = self.cursor.returned.delayed
        self.keyless &= left
        freed = [slot for slot in self.cursor.returned.acked_slots if slot in self.delayed]
        self.cursor.returned.acked_slots.clear()
        for slot in freed:
            self.delayed[slot] &= left
            if not self.delayed[slot]:
                del self.delayed[slot]
        self.delayed_count = len(self.cursor.returned.slots)
        self._delays_ended(freed)

    def _add_delayed(self, offset: int, slot: int) -> None:
        self.delayed_count += 1
        if offset not in self.keyless:
            self.delayed.setdefault(slot, BitMap64()).add(offset)
            self.blocked[slot] = SET

    def _delays_ended(self, slots: Iterable[int]) -> None:
        """Re-evaluates slots in which some delays have ended."""
        for slot in slots:
            self._unblock(slot)

    def _due(self, offsets: BitMap64, slots: Mapping[int, int]) -> None:
        for offset, slot in slots.items():
            self.slots.put(offset, slot)
            if offset in self.keyless:
                continue
            self.delayed[slot].discard(offset)
            if not self.delayed[slot]:
                del self.delayed[slot]
        self.keyless -= offsets
        self.delayed_count -= len(slots)
        self._delays_ended(set(slots.values()))
        super()._due(offsets, slots)

    def _ready_count(self) -> int:
        return len(self.waiting) - len(self.parked)

    # Messages that are blocked by ancestors or follow delayed messages

    def _is_blocked(self, slot: int) -> bool:
        return bool(self.barred) and self._blocked_slots[slot] == SET

    def _is_leased(self, slot: int) -> bool:
        return slot in self.delayed and self.delayed[slot].intersect(self.cursor.returned.leases.offsets)

    @property
    def _are_all_blocked(self) -> bool:
        return bool(self.barred) and not self._own_slots & ~self.barred

    def _behind(self, start: int, bits: int) -> int:
        """Returns the given messages that ancestors or a lease block, or that follow a delayed or withheld message in
        their slot."""
        found = 0
        for index in indices(bits):
            slot = self.slots[start + index]
            if self._is_blocked(slot) or self._is_leased(slot):
                found |= 1 << index
                continue
            for earlier in (self.delayed.get(slot), self.withheld.get(slot)):
                if earlier is not None and earlier.min() < start + index:
                    found |= 1 << index
        return found

    def _withhold(self, start: int, bits: int) -> None:
        if bits:
            first = start + first_bit(bits)
            self.withheld_from = min(self.withheld_from, first) if self.withheld else first
        for index in indices(bits):
            slot = self.slots[start + index]
            if slot not in self.withheld:
                self.withheld[slot] = BitMap64()
            self.withheld[slot].add(start + index)
            self.blocked[slot] = SET

    def _is_too_far(self) -> bool:
        if not self.withheld:
            return False
        span_max = WITHHELD_SPAN_MAX
        if self.barred:
            span_max = min(span_max, BLOCKED_PARTS_MAX * SLOT_PART // len(self.withheld))
        if self.position - self.withheld_from < span_max:
            return False
        self.withheld_from = min(offsets.min() for offsets in self.withheld.values())
        return self.position - self.withheld_from >= span_max

    def _release_freed(self) -> None:
        """Moves the first withheld messages of each slot in `freed` to the waiting messages.

        Messages stay withheld if their slot already has waiting or leased messages, if an earlier message is delayed,
        or if the slot's consumer is at its limit.
        """
        freed, self.freed = self.freed, set()
        unacked: list[int] = []
        for slot in freed:
            offsets = self.withheld.get(slot)
            if offsets is None or slot in self.waiting_slots or self._is_blocked(slot) or self._is_leased(slot):
                continue
            capacity = self._capacity_of(slot)
            if not capacity:
                self.busy.add(slot)
                continue
            released, delayed = offsets[:capacity], self.delayed.get(slot)
            if delayed is not None:
                released.remove_range(delayed.min(), released.max() + 1)
            if slot in self.refused and released:
                released.remove_range(self.refused[slot], released.max() + 1)
            found = self._release(slot, released)
            if released and not found:
                self._unblock(slot)
            unacked += found
        self._let_all_wait(unacked)

    def _capacity_of(self, slot: int) -> int:
        """Returns how many of the slot's withheld messages may be released at once."""
        owner = self.assignment.owner(slot)
        limit = None if owner is None else self.limits.get(owner)
        return RELEASED_MAX if limit is None else min(RELEASED_MAX, limit.capacity(slot))

    def _release_held(self, held: Sequence[tuple[int, int]]) -> None:
        """Stops withholding messages that an attaching consumer already holds."""
        if self.withheld and held:
            theirs = BitMap64()
            for start, end in held:
                theirs.add_range(start, end)
            for slot, offsets in list(self.withheld.items()):
                self._let_all_wait(self._release(slot, offsets & theirs))

    def _release(self, slot: int, offsets: BitMap64) -> list[int]:
        """Stops withholding these messages. Returns the unacknowledged ones, which must become waiting messages."""
        self.withheld[slot] -= offsets
        if not self.withheld[slot]:
            del self.withheld[slot]
        unacked = [offset for offset in offsets if self.cursor.next_unacked(offset) == offset]
        for offset in unacked:
            self.slots.put(offset, slot)
        return unacked

    def _let_all_wait(self, offsets: Iterable[int]) -> None:
        for start, bits in pieces_of((offset, offset + 1) for offset in offsets):
            self._let_wait(start, bits)

    # Pending messages and draining slots

    def _add_held_ahead(self, start: int, bits: int) -> None:
        super()._add_held_ahead(start, bits)
        self.unknown.add(start, bits)

    def _acked_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> int:
        acked = super()._acked_pending(state, pieces)
        if acked:
            self._unindex_pending(state, pieces)
        return acked

    def _requeue(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        self._unindex_pending(state, pieces)
        if self.cursor.returned.delays:
            for start, bits in pieces:
                for index in indices(self.cursor.returned.delayed_bits(start, bits.bit_length()) & bits):
                    slot = self.cursor.returned.slots.get(start + index)
                    if slot is not None:
                        self._add_delayed(start + index, slot)
        super()._requeue(state, pieces)

    def _unindex_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        """Updates the indices for messages that are no longer pending at this consumer."""
        if self.unknown:
            for start, bits in pieces:
                self.unknown.remove(start, bits)
        if (limit := self.limits.get(state.id)) is not None:
            for start, bits in pieces:
                resumed = {slot for slot in limit.remove(start, bits) & self.busy if limit.capacity(slot)}
                self.busy -= resumed
                self.freed |= resumed
        stuck, consumer = self.stuck.get(state.id), state.id
        for start, bits in pieces if stuck else ():
            assert stuck is not None
            for index in indices(stuck.remove(start, bits)):
                slot = self.slots[start + index]
                holders = self.draining[slot]
                holders[consumer] -= 1
                if holders[consumer]:
                    continue
                del holders[consumer]
                if not holders:
                    del self.draining[slot]
                    self.drained.add(slot)
                    self._unblock(slot)

    def _unpark(self) -> None:
        """Moves the parked messages of slots that have finished draining to `ready`."""
        if self.drained and self.parked:
            table = bytearray(b"0" * SLOTS)
            for slot in self.drained:
                table[slot] = SET
            for start, bits in self.parked.pieces():
                freed = bits & self.slots.mask(start, table)
                if freed:
                    self.parked.remove(start, freed)
                    self._make_ready(start, freed)
        self.drained.clear()

    def _make_ready(self, start: int, bits: int) -> None:
        """Adds the messages to their consumers' ready sets. `start` must be the first offset of a chunk."""
        owners = self.slots.owners(start, self.assignment.table)
        for consumer, at in self.assignment.index.items():
            theirs = bits & bits_of(owners.translate(ONLY[at]))
            if theirs:
                self.ready[consumer].add(start, theirs)

    def _rebuild_indices(self) -> None:
        """Recomputes which slots are draining and which consumer each message waits for, after a reassignment."""
        self.stuck = {}
        self.draining = {}
        self.drained.clear()
        self.blocked = bytearray(self._blocked_slots or b"0" * SLOTS)
        for slot in (*self.waiting_slots, *self.delayed, *self.withheld):
            self.blocked[slot] = SET
        for consumer in self.consumers.values():
            for start, bits in consumer.pending.pieces():
                known = bits & ~self.unknown.window(start, CHUNK)
                if known:
                    owners = self.slots.owners(start, self.assignment.table)
                    self._drain(consumer.id, start, known & ~self._assigned_bits(consumer.id, owners))
        draining = bytearray(b"0" * SLOTS)
        for slot in self.draining:
            draining[slot] = SET
        self.ready = {consumer: OffsetSet() for consumer in self.consumers}
        self.parked.clear()
        for start, bits in self.waiting.pieces():
            parked = bits & self.slots.mask(start, draining) if self.draining else 0
            self.parked.add(start, parked)
            self._make_ready(start, bits ^ parked)

    def _assigned_bits(self, consumer: int, owners: bytes) -> int:
        """Returns a bit set of the messages whose slots are assigned to the consumer. A stopped consumer has no slots.

        `owners` has the consumer index for the slot of each message.
        """
        at = self.assignment.index.get(consumer)
        return 0 if at is None else bits_of(owners.translate(ONLY[at]))

    def _drain(self, consumer: int, start: int, bits: int) -> None:
        """Marks messages as stuck: they are pending at this consumer, but their slots are assigned to another."""
        if not bits:
            return
        self.stuck.setdefault(consumer, OffsetSet()).add(start, bits)
        for index in indices(bits):
            slot = self.slots[start + index]
            self.blocked[slot] = SET
            self.drained.discard(slot)
            holders = self.draining.setdefault(slot, {})
            holders[consumer] = holders.get(consumer, 0) + 1

    def _drop_slots(self) -> None:
        kept = [start for consumer in self.consumers.values() for start, _ in consumer.pending.pieces()]
        kept += [start for start, _ in self.waiting.pieces()]
        self.slots.keep(kept, self.position)

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self.slots.clear()
        self.waiting_slots.clear()
        self.unknown.clear()
        self.withheld.clear()
        self._free_refused()
        self.freed.clear()
        self.busy.clear()
        self.limits = {one: SlotLimit(limit.messages_max, self.slots) for one, limit in self.limits.items()}
        self._find_delayed()
        self._rebuild_indices()

    def _withheld_offsets(self) -> set[int]:
        return {offset for offsets in self.withheld.values() for offset in offsets}

    def check(self, end_offset: int) -> None:
        super().check(end_offset)
        assert set(self.unknown) <= set(self.held_ahead)
        waiting = list(self.waiting)
        assert self.waiting_slots == Counter(self.slots[offset] for offset in waiting)
        ready = [offset for offsets in self.ready.values() for offset in offsets]
        if self.assignment.index:
            assert sorted([*ready, *self.parked]) == waiting
        stopped = {consumer.id for consumer in self.consumers.values() if consumer.credits.is_stopped}
        stopped |= {one.id for one in self.consumers.values() if one.restriction and self._avoids_restricted}
        assert set(self.ready) == set(self.consumers) == set(self.assignment.index) | stopped
        for consumer, offsets in self.ready.items():
            assert all(self.assignment.owner(self.slots[offset]) == consumer for offset in offsets)
            assert not {self.slots[offset] for offset in offsets} & set(self.draining)
        delayed = {offset: slot for slot, offsets in self.delayed.items() for offset in offsets}
        stored = self.cursor.returned.slots
        assert delayed == {offset: slot for offset, slot in stored.items() if offset not in self.keyless}
        assert len(stored) == self.delayed_count
        for consumer, limit in self.limits.items():
            known = (offset for offset in self.consumers[consumer].pending if offset not in self.unknown)
            assert limit.counts == Counter(self.slots[offset] for offset in known)
        assert all(any(not limit.capacity(slot) for limit in self.limits.values()) for slot in self.busy)
        assert all(self.withheld.values())
        assert not any(map(self._is_blocked, self.waiting_slots)), "blocked by ancestors, but waiting"
        barred = {slot for slot in self.withheld if self._is_blocked(slot)}
        resumable = {*self.delayed, *self.waiting_slots, *self.freed, *self.busy, *self.refused, *barred}
        assert self.withheld.keys() <= resumable, "withheld forever"
        assert not self.withheld or self.withheld_from <= min(self._withheld_offsets())
        assert {self.slots[o] for o in self.parked} <= {*self.draining, *self.drained}
        draining: dict[int, dict[int, int]] = {}
        for state in self.consumers.values():
            for offset in state.pending:
                if offset not in self.unknown and self.assignment.owner(self.slots[offset]) != state.id:
                    holders = draining.setdefault(self.slots[offset], {})
                    holders[state.id] = holders.get(state.id, 0) + 1
        assert draining == self.draining
        blocked = bytearray(self._blocked_slots or b"0" * SLOTS)
        for slot in (*self.draining, *self.waiting_slots, *self.delayed, *self.withheld):
            blocked[slot] = SET
        assert blocked == self.blocked
