"""Dispatch for a key-ordered queue subscription, in which only one consumer at a time holds a slot's messages.

`by_slot.py` explains slots, withheld messages and rounds. Order is kept per slot rather than per key, so anything that
blocks a key also blocks the few other keys in its slot. Rules:

1. Groups of slots are assigned evenly to the consumers. When a consumer attaches or detaches, as few groups as possible
   move. A slot that moves may have to *drain* first (see `routes.py`).
2. While a consumer is idle, it gets the slots whose messages wait for a busy one (see `busy_consumers.py`) that holds
   none of their messages. These slots stay with their new consumer. Pinned consumers neither give nor get such slots.
3. A message has to wait in three cases: its slot is draining, an earlier message of its slot is waiting, or its
   consumer has no *allowance* (the consumer is out of credit or holds too many messages). These messages are kept
   together with the messages to be redelivered. All waiting messages are delivered lowest offset first, each to the
   consumer of its slot. A slot's messages are therefore always delivered in offset order.
4. A delayed message causes later messages of its slot to be withheld. The message's slot is stored with the delay, so a
   new owner of the shard knows which slot to withhold without reading the message. The exception is a message that was
   nacked before its slot was known, which the new owner has to read. Messages withheld behind a delay are kept apart
   from the waiting messages. Otherwise one failing key would soon reach the limit on waiting messages (rule 5 below),
   which stops all keys.
5. The dispatcher scans past blocked messages to find deliverable ones. This *look-ahead* stops when `look_ahead()`
   messages are waiting. Below that limit, no slot blocks another. So that one busy key cannot use up the limit, new
   messages are withheld if their slot already has `slot_waiting_max` waiting messages.
6. A consumer may limit how many messages of one slot it holds (see `slot_limit.py`). The excess is withheld too. Under
   a rate or concurrency limit, a busy key may never reach that limit, and the oldest key would get every delivery. The
   queue then delivers in rounds even if it is not fair, but scans only while a consumer is ready for a message.
7. Each consumer has its own rounds, so a slow consumer holds up only its own slots.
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
from collections.abc import Mapping, Sequence

from pyroaring import BitMap64

from magnetar.shard.dispatch.busy_consumers import BusyConsumers
from magnetar.shard.dispatch.by_slot import RELEASED_MAX, SlotDispatch
from magnetar.shard.dispatch.delayed_slots import DelayedSlots
from magnetar.shard.dispatch.dispatcher import Deliver, DispatchConsumer, Effect, Read, Waiting, WaitReason
from magnetar.shard.dispatch.loaded import LoadedBatch, Restriction
from magnetar.shard.dispatch.offset_set import CHUNK, first_bit, indices, lowest
from magnetar.shard.dispatch.queue import QueueCursor
from magnetar.shard.dispatch.routes import Routes
from magnetar.shard.dispatch.slot_assignment import CLEAR, ONLY, SET, UNASSIGNED, Assignment, bits_of
from magnetar.shard.dispatch.slot_limit import SlotLimit
from magnetar.shard.dispatch.withheld import NO_OFFSET
from magnetar.wire.slots import SLOTS

LOOK_AHEAD_PER_CONSUMER = 4_000
LOOK_AHEAD_MAX = 40_000
"""The number of waiting messages at which look-ahead stops, which bounds the memory used by a blocked slot."""

LOOK_AHEAD_STEP = 1_000
"""Minimum number of messages examined per step, even at the look-ahead limit. This avoids tiny deliveries."""

DELAYED_READ_MAX = 1_000
"""Maximum number of delayed messages with an unknown slot that are read before delivery starts.

There can be more only if the subscription was not key-ordered when the messages were nacked. In that case the messages
are not read, and all delays other than leases end immediately.
"""


class KeyOrderedDispatch(SlotDispatch):
    """A queue dispatcher in which two consumers never hold messages of the same slot at the same time.

    Attributes:
        limits: The per-slot limits of the consumers that have one.
        full: The slots whose messages are withheld because their consumer has reached its per-slot limit.
        refused: By slot, the first message that is withheld because its consumer is restricted.
        next_round: For each consumer, its freed slots that wait for the end of its round.
        blocked: "1" for each slot that is draining, is blocked by ancestors, or has waiting, delayed or withheld
            messages. No new message of such a slot may be delivered.
    """

    look_ahead_step = LOOK_AHEAD_STEP
    slot_waiting_max = RELEASED_MAX

    def __init__(self, cursor: QueueCursor, first_slot: int = 0, last_slot: int = SLOTS - 1) -> None:
        super().__init__(cursor, first_slot, last_slot)
        self.assignment = Assignment(first_slot, last_slot)
        self.routes = Routes(self.assignment, self.slots)
        self.limits: dict[int, SlotLimit] = {}
        self.full: set[int] = set()
        self.refused: dict[int, int] = {}
        self.next_round: dict[int, set[int]] = {}
        self.blocked = bytearray()
        self._busy = BusyConsumers()
        self._pinned: set[int] = set()
        self._refused_offsets = BitMap64()
        self._avoids_restricted = False
        postponed = cursor.returned.postponed
        without_slot = cursor.returned.delayed - BitMap64(cursor.returned.slots) - cursor.returned.leases.offsets
        if len(without_slot) > DELAYED_READ_MAX:
            cursor.returned.end_all_delays()
        # These slots may have come from the header of a Kafka batch, so their messages are read again.
        for offset in [offset for offset, slot in cursor.returned.slots.items() if slot == first_slot]:
            del cursor.returned.slots[offset]
        self.delayed = DelayedSlots(cursor.returned, postponed)
        self._rebuild_indices()

    # Events

    def attach(self, consumer: int, held: Sequence[tuple[int, int]] = ()) -> None:
        super().attach(consumer, held)
        self._reassign()
        self._rebuild_indices()

    def rejoin(self, consumer: int, held: Sequence[tuple[int, int]]) -> None:
        super().rejoin(consumer, held)
        self._reassign()
        # Remove the per-slot limit. The consumer sends it again with its next credit grant.
        self.limit_slots(consumer, 0)
        self._busy.forget(consumer)
        self._rebuild_indices()

    def limit_slots(self, consumer: int, messages_max: int) -> None:
        old = self.limits.get(consumer)
        if messages_max == (0 if old is None else old.messages_max):
            return
        self.limits.pop(consumer, None)
        self.freed |= self.full
        self.full.clear()
        if messages_max:
            limit = self.limits[consumer] = SlotLimit(messages_max, self.slots)
            for start, bits in self._known_pending(self.consumers[consumer]):
                limit.add(start, bits)

    def note_keyless(self, consumer: int, ranges: Sequence[tuple[int, int]]) -> None:
        self.delayed.keyless |= self.pending_among(consumer, ranges) & self.cursor.returned.delayed

    def credit(self, consumer: int, messages: int, size_bytes: int) -> None:
        super().credit(consumer, messages, size_bytes)
        self._busy.granted(consumer)
        if consumer not in self.assignment.index and self._reassign():  # The consumer may have been stopped.
            self._rebuild_indices()

    def withdraw(self, consumer: int) -> None:
        super().withdraw(consumer)
        self._busy.withdrew(consumer)

    def pin(self, consumer: int) -> None:
        self._pinned.add(consumer)

    def begin_watch(self) -> bool:
        return self._busy.begin_watch()

    def end_watch(self) -> None:
        self._busy.end_watch()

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
        self._pinned.discard(consumer)
        self._busy.forget(consumer)
        self._reassign()
        self._rebuild_indices()

    def acked(self, consumer: int | None, ranges: Sequence[tuple[int, int]]) -> None:
        super().acked(consumer, ranges)
        if self.delayed.count != len(self.cursor.returned.slots):
            for slot in self.delayed.remove_acked(self.cursor.returned):
                self._unblock(slot)
        if self.refused and any(self._refused_offsets.range_cardinality(start, end) for start, end in ranges):
            self._free_refused()

    def set_held(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Sets the held messages. They are never passed over, because later messages of their keys must wait."""
        self.held = ranges

    def hold_aborted(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Does nothing, because held messages have kept their places."""

    def awaits_holds(self) -> bool:
        return any(self._without_consumer(self.held))

    @property
    def waits_for_ancestors(self) -> bool:
        return True

    def bar(self, slots: int) -> None:
        super().bar(slots)
        self._rebuild_indices()

    # Decisions

    def look_ahead(self) -> int:
        """Returns the number of waiting messages at which the look-ahead stops."""
        return min(LOOK_AHEAD_MAX, LOOK_AHEAD_PER_CONSUMER * max(1, len(self.consumers)))

    def _at_end(self, end_offset: int) -> bool:
        return super()._at_end(end_offset) and not self.full and not self.next_round

    def explain(self, end_offset: int) -> list[Waiting]:
        causes = super().explain(end_offset)
        if self._are_all_blocked and self.consumers:
            return causes
        if self.refused:
            messages = sum(len(self.withheld.get(slot, ())) for slot in self.refused)
            causes.append(Waiting(WaitReason.FORMER_FILTER, None, messages))
        slots: Counter[int] = Counter()
        for slot, holders in self.routes.draining.items():
            if slot in self.waiting_slots:
                slots.update(holders.keys())
        for consumer, limit in self.limits.items():
            slots.update(consumer for slot in self.full if slot in limit.counts)
        causes += [Waiting(WaitReason.DRAINING, consumer, count) for consumer, count in slots.items()]
        if len(self.waiting) >= self.look_ahead() and self.consumers and not self.has_rounds:
            causes.append(Waiting(WaitReason.LOOK_AHEAD, None, len(self.waiting)))
        return causes

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        self._plan_for_assignment(end_offset, bytes_max, effects)
        if self.refused and self._reassign():
            self._rebuild_indices()
            if not effects:  # Otherwise another pass follows.
                self._plan_for_assignment(end_offset, bytes_max, effects)

    def _plan_for_assignment(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        self._busy.behind = frozenset()
        if self._are_all_blocked or not self.has_capacity:
            return
        if not self._load_delayed_slots() or not self._load_held_slots():
            return
        self.routes.unpark()
        self._choose_rounds()
        if self.has_rounds:
            self._plan_rounds(end_offset, bytes_max, effects)
            return
        bytes_max = self._deliver_freed(bytes_max, effects)
        while bytes_max > 0 and self._may_look_ahead():
            batch = self._batch_at_position(end_offset)
            if batch is None:
                break
            deliveries = self._deliver_new(batch)
            effects.extend(deliveries)
            bytes_max -= sum([delivery.batch.size_bytes for delivery in deliveries])
            # `_deliver_new` holds back every message of a slot that has a delayed message. Messages that precede the
            # delayed message need not wait, so deliver them now.
            if self.delayed:
                bytes_max = self._deliver_ready(bytes_max, effects)
        if (self.waiting or self._busy) and self._next_read is None:
            self._deliver_freed(bytes_max, effects)
            self._note_behind()

    def _deliver_freed(self, bytes_max: int, effects: list[Effect]) -> int:
        """Like `_deliver_ready`, but also releases withheld messages and moves slots to idle consumers."""
        bytes_max = self._deliver_ready(bytes_max, effects)
        while bytes_max > 0 and (self.freed or self._move_slots()):
            freed, self.freed = self.freed, set()
            self._release(freed, RELEASED_MAX)
            bytes_max = self._deliver_ready(bytes_max, effects)
        return bytes_max

    def _deliver_ready(self, bytes_max: int, effects: list[Effect]) -> int:
        """Delivers waiting messages in offset order, within each consumer's allowance.

        Returns the bytes that the pass may still deliver.
        """
        has_suspect: set[int] = set()
        ready = self.routes.ready
        while bytes_max > 0:
            able = [
                consumer
                for consumer in self.consumers.values()
                if ready[consumer.id] and consumer.id not in has_suspect and self._allowance(consumer) > 0
            ]
            if not able:
                break
            consumer = min(able, key=lambda consumer: ready[consumer.id].first())
            if (batch := self._batch_for(ready[consumer.id].first())) is None:
                break
            start = batch.first_offset
            bits = ready[consumer.id].window(start, batch.count)
            acked = bits & ~self._unacked(batch)
            bits ^= acked
            if self.delayed or self.withheld:
                behind = self._behind(start, bits)
                self._withhold_waiting(start, behind)
                bits ^= behind
            bits = self._within_key_limit(start, bits)
            if self.cursor.returned.lost and bits:
                bits = self._within_suspects(consumer, batch, bits)
                if not bits:
                    has_suspect.add(consumer.id)
            bits, excess = self._admit(consumer, batch, bits)
            gone = ready[consumer.id].remove(start, bits | acked | excess)
            self._uncount_waiting(start, self.waiting.remove(start, gone))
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
        self.full.update(self.slots.of(start, excess))
        return chosen, excess | refused

    # The look-ahead, which is used without rounds

    def _may_look_ahead(self) -> bool:
        """Returns whether the scan should continue past blocked messages.

        It continues if no look-ahead limit is reached and some consumer could receive messages but has none ready.
        """
        if len(self.waiting) >= self.look_ahead() or self._gets_nothing_new or self._is_too_far():
            return False
        return any(map(self._is_idle, self.consumers.values()))

    def _deliver_new(self, batch: LoadedBatch) -> list[Deliver]:
        """Delivers or holds back the batch's messages from the position onward, and advances the position."""
        self._record_slots(batch)
        bits = self._unseen(batch)
        looked_at = lowest(bits, max(self.look_ahead() - len(self.waiting), self.look_ahead_step))
        rest = bits ^ looked_at
        self._advance(batch.first_offset + first_bit(rest) if rest else batch.end_offset)
        held_back = looked_at
        deliveries: list[Deliver] = []
        free = looked_at & ~self._blocked_bits(batch) if looked_at else 0
        owners = self._owners_of(batch) if free else b""
        for at in sorted(set(owners) - {UNASSIGNED}):
            consumer = self.consumers[self.assignment.consumer_at[at]]
            mine = free & bits_of(owners.translate(ONLY[at]))
            if self.cursor.returned.lost:
                mine = self._within_suspects(consumer, batch, mine)
            chosen, excess = self._admit(consumer, batch, mine)
            held_back ^= chosen | excess
            if chosen:
                deliveries.append(self._deliver_pending(consumer, batch, chosen))
        if held_back:
            crowded = self._crowded(batch.first_offset, held_back, self.slot_waiting_max)
            self._withhold(batch.first_offset, crowded)
            self._add_waiting(batch.first_offset, held_back ^ crowded)
        self._drop_finished(batch)
        return deliveries

    def _owners_of(self, batch: LoadedBatch) -> bytes:
        if batch.owners_of != self.assignment.version:
            assert batch.slots is not None
            batch.owners = bytes(map(self.assignment.table.__getitem__, batch.slots))
            batch.owners_of = self.assignment.version
        return batch.owners

    def _blocked_bits(self, batch: LoadedBatch) -> int:
        if not (self.waiting_slots or self.routes.draining or self.delayed or self.withheld or self.barred):
            return 0
        assert batch.slots is not None
        return bits_of(bytes(map(self.blocked.__getitem__, batch.slots)))

    # Rounds

    def _choose_rounds(self) -> None:
        has_rounds = self.is_fair or bool(self.limits and self.gate is not None and self.gate.is_limiting)
        if has_rounds != self.has_rounds:
            self.has_rounds = has_rounds
            self._end_rounds()
            for start, bits in self.waiting.pieces() if has_rounds else ():
                self._withhold_waiting(start, bits)

    def _end_rounds(self) -> None:
        self.freed.update(*self.next_round.values())
        self.next_round.clear()

    def _may_scan(self) -> bool:
        return self.is_fair or any(map(self._may_get, self.consumers.values()))

    def _deliver_rounds(self, bytes_max: int, effects: list[Effect]) -> None:
        while (bytes_max := self._deliver_ready(bytes_max, effects)) > 0 and self._next_read is None:
            if (idle := next(filter(self._is_idle, self.consumers.values()), None)) is None:
                return
            if not self._move_slots() and not self._begin_rounds(idle) and not self._move_slots():
                self._note_behind()
                return

    def _begin_rounds(self, idle: DispatchConsumer) -> bool:
        """Begins a round for each consumer that has finished its last one. Returns whether any message was released."""
        for slot in self.freed:
            owner = self.assignment.owner(slot)
            assert owner is not None
            self.next_round.setdefault(owner, set()).add(slot)
        self.freed.clear()
        finished = [consumer for consumer in self.next_round if not self.routes.ready[consumer]]
        return self._begin_round(set[int]().union(*map(self.next_round.pop, finished)), idle)

    # The assignment of slots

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

    def _rebuild_indices(self) -> None:
        """Recomputes which slots are blocked and which consumer each message waits for, after a reassignment."""
        self.routes.rebuild({one.id: self._known_pending(one) for one in self.consumers.values()}, self.waiting)
        self.blocked = self._all_blocked()
        self._end_rounds()

    def _all_blocked(self) -> bytearray:
        blocked = bytearray(self._blocked_slots or b"0" * SLOTS)
        for slot in (*self.routes.draining, *self.waiting_slots, *self.delayed, *self.withheld):
            blocked[slot] = SET
        return blocked

    def _is_idle(self, consumer: DispatchConsumer) -> bool:
        is_assigned = consumer.id in self.assignment.index
        return is_assigned and not self.routes.ready[consumer.id] and self._allowance(consumer) > 0

    def _takers(self) -> list[DispatchConsumer]:
        """Returns the idle consumers that may get the slots of busy ones. One with a suspect might refuse them."""
        idle = [one for one in self.consumers.values() if self._is_idle(one) and one.id not in self._pinned]
        return [one for one in idle if not (one.suspects and self._has_suspect(one))]

    def _givers(self) -> list[DispatchConsumer]:
        """Returns the consumers for which messages wait, and whose slots may move."""
        return [one for one in self.consumers.values() if self.routes.ready[one.id] and one.id not in self._pinned]

    def _state_of(self, consumer: DispatchConsumer) -> tuple[int, ...]:
        """Returns a value that changes whenever one of the consumer's slots may have become movable."""
        sizes = len(consumer.pending), len(self.routes.ready[consumer.id]), len(self.next_round.get(consumer.id, ()))
        return *sizes, consumer.last_delivery, self.position, self.unacked, self.assignment.version

    def _note_behind(self) -> None:
        takers = self._takers() if self._next_read is None else ()
        for consumer in takers:
            self._busy.forget(consumer.id)
        givers = self._givers() if takers else ()
        self._busy.behind = {one.id for one in givers if not self._busy.is_unchanged(one.id, self._state_of(one))}

    def _move_slots(self) -> bool:
        """Gives an idle consumer the older half of a busy consumer's movable slots. Returns whether any moved."""
        if not self._busy or self._next_read is not None or not (takers := self._takers()):
            return False
        taker = min(takers, key=lambda one: len(one.pending))
        for giver in sorted(self._givers(), key=lambda one: self.routes.ready[one.id].first()):
            if giver.id not in self._busy:
                continue
            held = {slot for start, bits in giver.pending.pieces() for slot in self.slots.of(start, bits)}
            movable = [slot for slot in self.routes.ready_slots(giver.id) if slot not in held]
            later = self.next_round.get(giver.id, set())
            if movable := movable or [one for one in later if one not in held and one not in self.routes.draining]:
                moved = set(movable[: (len(movable) + 1) // 2])
                self.routes.move(moved, giver.id, taker.id)
                self._busy.forget(taker.id)
                self.freed |= moved & later
                later -= moved
                return True
            self._busy.found_nothing(giver.id, self._state_of(giver))
        return False

    # Restricted consumers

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

    def _free_refused(self) -> None:
        """Has the refused messages offered again. Those whose consumer is still restricted are withheld again."""
        self.freed.update(self.refused)
        self.refused.clear()
        self._refused_offsets.clear()

    # Waiting messages

    def _add_waiting(self, start: int, bits: int) -> None:
        if self.delayed or self.withheld:
            behind = self._behind(start, bits)
            self._withhold(start, behind)
            bits ^= behind
        super()._add_waiting(start, bits)

    def _let_wait(self, start: int, bits: int) -> None:
        self.waiting.add(start, bits)
        self.waiting_slots.update(slots := self.slots.of(start, bits))
        self.routes.add_waiting(start, bits, slots)
        for slot in slots:
            self.blocked[slot] = SET

    def _unindex_waiting(self, start: int, bits: int) -> None:
        self.routes.remove_waiting(start, bits)
        super()._unindex_waiting(start, bits)

    def _unblock(self, slot: int) -> None:
        if slot in self.withheld:
            self.freed.add(slot)
        elif not (
            slot in self.routes.draining or slot in self.waiting_slots or slot in self.delayed or self._is_blocked(slot)
        ):
            self.blocked[slot] = CLEAR

    def _ready_count(self) -> int:
        return 0 if self.has_rounds else len(self.waiting) - len(self.routes.parked)

    # Delayed messages

    def _load_delayed_slots(self) -> bool:
        """Like `_load_held_slots`, but for delayed messages."""
        returned = self.cursor.returned
        for offset in returned.delayed - BitMap64(returned.slots) if self._has_delays_without_slot else ():
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                return False
            self._record_slots(batch)
            self._note_delayed(offset, 1)
        return True

    def _needed(self, batch: LoadedBatch) -> bool:
        return super()._needed(batch) or self._has_delays_without_slot

    def _note_delayed(self, start: int, bits: int) -> None:
        super()._note_delayed(start, bits)
        for index, slot in zip(indices(bits), self.slots.of(start, bits), strict=True):
            if self.delayed.add(start + index, slot):
                self.blocked[slot] = SET

    def _due(self, offsets: BitMap64, slots: Mapping[int, int]) -> None:
        self.delayed.remove_due(offsets, slots)
        for slot in set(slots.values()):
            self._unblock(slot)
        super()._due(offsets, slots)

    def _is_leased(self, slot: int) -> bool:
        return slot in self.delayed and self.delayed[slot].intersect(self.cursor.returned.leases.offsets)

    # Withheld messages

    def _behind(self, start: int, bits: int) -> int:
        """Returns the messages that a lease blocks, or that follow a delayed or withheld message in their slot."""
        found, delayed, withheld = 0, self.delayed, self.withheld
        for index, slot in zip(indices(bits), self.slots.of(start, bits), strict=True):
            if (slot in withheld and withheld[slot][0] < start + index) or (
                slot in delayed and (delayed[slot].min() < start + index or self._is_leased(slot))
            ):
                found |= 1 << index
        return found

    def _began_withholding(self, slots: list[int]) -> None:
        super()._began_withholding(slots)
        for slot in slots:
            self.blocked[slot] = SET

    def _capacity_of(self, slot: int, messages_max: int) -> int:
        if self._is_leased(slot) or not (messages_max := super()._capacity_of(slot, messages_max)):
            return 0
        owner = self.assignment.owner(slot)
        if owner is None or (limit := self.limits.get(owner)) is None:
            return messages_max
        if not (capacity := limit.capacity(slot)):
            self.full.add(slot)
        return min(capacity, messages_max)

    def _release_end(self, slot: int) -> int:
        end = self.refused.get(slot, NO_OFFSET)
        return min(end, self.delayed[slot].min()) if slot in self.delayed else end

    # Pending messages

    def _known_pending(self, consumer: DispatchConsumer) -> list[tuple[int, int]]:
        return [(start, bits & ~self.unknown.window(start, CHUNK)) for start, bits in consumer.pending.pieces()]

    def _found_held(self, batch: LoadedBatch, bits: int) -> None:
        super()._found_held(batch, bits)
        start = batch.first_offset
        for consumer in self.consumers.values():
            if theirs := bits & consumer.pending.window(start, batch.count):
                self.routes.add_held(consumer.id, start, theirs, self._owners_of(batch))
                if consumer.id in self.limits:
                    self.limits[consumer.id].add(start, theirs)
        for slot in self.routes.draining:
            self.blocked[slot] = SET
        if any(slot in self.waiting_slots for slot in self.routes.draining):
            self._rebuild_indices()

    def _unindex_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        super()._unindex_pending(state, pieces)
        limit = self.limits.get(state.id)
        for start, bits in pieces:
            if limit is not None:
                resumed = {slot for slot in limit.remove(start, bits) & self.full if limit.capacity(slot)}
                self.full -= resumed
                self.freed |= resumed
            for slot in self.routes.remove_held(state.id, start, bits):
                self._unblock(slot)

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self._free_refused()
        for index in (self.freed, self.full, self.next_round):
            index.clear()
        self.limits = {one: SlotLimit(limit.messages_max, self.slots) for one, limit in self.limits.items()}
        self.delayed = DelayedSlots(self.cursor.returned, self.delayed.keyless)
        self._rebuild_indices()

    # Invariants

    def _resumable(self) -> set[int]:
        return super()._resumable().union(self.delayed, self.full, self.refused, *self.next_round.values())

    def check(self, end_offset: int) -> None:
        super().check(end_offset)
        known = {one.id: [at for at in one.pending if at not in self.unknown] for one in self.consumers.values()}
        self.routes.check(known, self.waiting)
        self.delayed.check(self.cursor.returned)
        stopped = {consumer.id for consumer in self.consumers.values() if consumer.credits.is_stopped}
        stopped |= {one.id for one in self.consumers.values() if one.restriction and self._avoids_restricted}
        assert set(self.consumers) == set(self.assignment.index) | stopped
        for consumer, limit in self.limits.items():
            assert limit.counts == Counter(self.slots[offset] for offset in known[consumer])
        assert all(any(not limit.capacity(slot) for limit in self.limits.values()) for slot in self.full)
        assert all(self.assignment.owner(slot) == one for one, slots in self.next_round.items() for slot in slots)
        assert self.blocked == self._all_blocked()
