"""What the queues that track their messages by key have in common: `fair.py` and `key_ordered.py`.

A slot is the 16-bit hash of a key, and keys that share a slot count as one. `dispatcher.py` defines the message states
*pending*, *waiting*, *delayed* and *withheld*. Rules:

1. A message that cannot be delivered because of its slot is withheld. When the cause ends, the slot is *freed*, and its
   first withheld messages are *released*: they become waiting messages.
2. A fair queue delivers in *rounds*. Its scan withholds every message, and needs neither credit nor tokens. A round
   releases one message of each freed slot, and the next round begins when a consumer finds none of them left. A round
   is delivered in offset order, so it reads each batch once. A slot that is alone gets several turns at a time.
3. A retry waits for its slot's turn. A message that a consumer returns unstarted has had its turn, and goes first.
   Otherwise a worker that always prefetches and returns the same key would starve it.
4. The limit per key counts a slot's pending and leased messages. A slot lives in one open shard, so the count needs no
   coordination. A new owner counts the messages that consumers report, and delivers nothing until it knows their slots.
5. After a split or merge, a slot is blocked until its older messages in the shard's ancestors are consumed. That keeps
   the order of its keys, and the limit per key. A queue with neither does not wait.
6. The scan stops WITHHELD_SPAN_MAX offsets after the first withheld message.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import pack_slots
from magnetar.shard.dispatch.dispatcher import Deliver, DispatchConsumer, Effect, Read, Waiting, WaitReason
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet, indices, pieces_at
from magnetar.shard.dispatch.queue import QueueCursor, QueueDispatch, lowest_below
from magnetar.shard.dispatch.slot_assignment import SET, SlotIndex, bits_of, digits_of, slots_in
from magnetar.shard.dispatch.slot_limit import KeyLimit
from magnetar.shard.dispatch.withheld import NO_OFFSET, Withheld
from magnetar.wire.slots import SLOTS

WITHHELD_SPAN_MAX = 4_000_000
"""Bounds the memory for withheld messages, each of which takes up to about 9 bytes."""

RELEASED_MAX = 1_000
"""Maximum number of a slot's withheld messages that are released at a time."""

TURN_MESSAGES = 1
"""How many messages of each slot a round has."""

RETURNED_MAX = 16
"""How many returned messages of one slot keep their turns. The rest of a large buffer waits for new turns."""

SCATTERED_MAX = 32
"""A read for a round is short if it has at most this many of the next CHUNK messages."""


class SlotDispatch(QueueDispatch):
    """A queue dispatcher that knows the slot of each message that it has examined.

    Attributes:
        has_rounds: Whether messages are delivered in rounds.
        per_key: The subscription's limit per key.
        at_limit: The slots whose messages are withheld because of that limit.
        withheld: The withheld messages. They do not count as waiting.
        freed: The slots whose withheld messages may be released.
        waiting_slots: The number of waiting messages per slot.
        unknown: The pending messages whose slot is unknown because their consumer held them before it attached. Nothing
            is delivered until their slots have been read.
    """

    def __init__(self, cursor: QueueCursor, first_slot: int = 0, last_slot: int = SLOTS - 1) -> None:
        super().__init__(cursor)
        self._first_slot, self._width = first_slot, last_slot - first_slot + 1
        self.slots = SlotIndex()
        self.is_fair = self.has_rounds = False
        self.per_key: KeyLimit | None = None
        self.at_limit: set[int] = set()
        self.withheld = Withheld()
        self.freed: set[int] = set()
        self.waiting_slots: Counter[int] = Counter()
        self.unknown = OffsetSet()
        self._blocked_slots = b""
        """One digit per slot, which is "1" if ancestors block the slot. It is empty if they block none."""
        self._is_scanning = self._has_read_for_scan = False

    # Events

    def attach(self, consumer: int, held: Sequence[tuple[int, int]] = ()) -> None:
        self._release_held(held)
        super().attach(consumer, held)

    def rejoin(self, consumer: int, held: Sequence[tuple[int, int]]) -> None:
        self._release_held(held)
        super().rejoin(consumer, held)

    def set_fair(self, is_fair: bool, per_key: int = 0) -> None:
        """Sets whether the queue is fair, and its limit per key. A limit of 0 is none, and any other implies fair."""
        self.is_fair = is_fair or per_key > 0
        if per_key != (0 if self.per_key is None else self.per_key.messages_max):
            self._count_per_key(per_key)
            self.bar(self.barred)

    @property
    def waits_for_ancestors(self) -> bool:
        return self.per_key is not None

    def bar(self, slots: int) -> None:
        super().bar(slots)
        before = self._blocked_slots
        self._blocked_slots = digits_of(slots) if slots and self.waits_for_ancestors else b""
        if before:
            self.freed.update(slot for slot in self.withheld if before[slot] == SET and not self._is_blocked(slot))
        for start, bits in self.waiting.pieces() if self._blocked_slots else ():
            self._withhold_waiting(start, bits & self.slots.mask(start, self._blocked_slots))

    def slots_of(self, offsets: BitMap64) -> bytes:
        """Returns the packed slots of these messages. The result is empty if any slot is unknown."""
        return pack_slots(offsets, {offset: self.slots[offset] for offset in offsets if offset not in self.unknown})

    # Decisions

    def is_drained(self, end_offset: int) -> bool:
        return False  # A pass also releases withheld messages.

    def _at_end(self, end_offset: int) -> bool:
        return super()._at_end(end_offset) and not self.freed and not self.at_limit

    def slots_left(self, end_offset: int) -> int | None:
        """Returns the slots with unacknowledged messages as a bit set, or None if some messages were not examined."""
        is_read = min(self.position, self.cursor.next_unacked(self.position)) >= end_offset
        if not is_read or self.unknown or self._has_delays_without_slot:
            return None
        left = bytearray(b"0" * SLOTS)
        for slot in (*self.withheld, *self.cursor.returned.slots.values()):
            left[slot] = SET
        for start, bits in self._indexed():
            for slot in self.slots.of(start, bits):
                left[slot] = SET
        return bits_of(left)

    def explain(self, end_offset: int) -> list[Waiting]:
        if self._are_all_blocked and self.consumers:
            return [Waiting(WaitReason.ANCESTORS)]
        causes = super().explain(end_offset)
        if self._blocked_slots and (barred := sum(map(self._is_blocked, self.withheld))):
            causes.append(Waiting(WaitReason.ANCESTORS, None, barred))
        if self.consumers and (messages := sum(len(self.withheld.get(slot, ())) for slot in self.at_limit)):
            causes.append(Waiting(WaitReason.PER_KEY, None, messages))
        if self.consumers and self.position < end_offset and self._is_too_far():
            causes.append(Waiting(WaitReason.LOOK_AHEAD, None, self.withheld.messages))
        return causes

    # Rounds

    def _plan_rounds(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        """Scans and delivers. If both need a read they take turns, so that neither stops the other."""
        if self._may_scan():
            self._scan(end_offset)
        for_scan, self._next_read = self._next_read, None
        self._is_scanning = for_scan is not None
        if self._count_leases():
            self._deliver_rounds(bytes_max, effects)
        if for_scan is not None and (self._next_read is None or not self._has_read_for_scan):
            self._next_read = for_scan
        if self._next_read is not None and self.reading is None:
            self._has_read_for_scan = self._next_read is for_scan
        elif not self.withheld and not self.waiting and self.position >= end_offset:
            self.batches.clear()

    def _may_scan(self) -> bool:
        return True

    def _deliver_rounds(self, bytes_max: int, effects: list[Effect]) -> None:
        """Delivers waiting messages, and calls `_begin_round` whenever a consumer finds none."""
        raise NotImplementedError

    def _scan(self, end_offset: int) -> None:
        """Withholds all loaded messages from the position onward, and requests the next ones."""
        while not self._gets_nothing_new and not self._is_too_far():
            if (batch := self._batch_at_position(end_offset)) is None:
                return
            self._record_slots(batch)
            if self._has_delays_without_slot:
                delayed = self.cursor.returned.delayed_bits(batch.first_offset, batch.count)
                self._note_delayed(batch.first_offset, delayed)
            slots_before = len(self.withheld)
            self._withhold(batch.first_offset, self._unseen(batch))
            self._advance(batch.end_offset)
            if len(self.withheld) == slots_before and not self._is_set_aside(batch):
                self.batches.discard(
                    batch
                )  # The next round does not need it, and it would displace those that it does.

    def _begin_round(self, slots: set[int], consumer: DispatchConsumer) -> bool:
        """Gives each of these freed slots its turn, because the consumer has room. Returns whether any took it."""
        returned = self.cursor.returned
        if returned.is_full:  # See `_gets_nothing_new`.
            last = returned.delayed.max()
            later = {slot for slot in slots if slot in self.withheld and self.withheld[slot][0] > last}
            self.freed |= later
            slots -= later
        turns = 1
        if len(slots) == 1 and not self._is_scanning and not consumer.pacer.is_limiting:
            tokens = self.gate.tokens if self.gate is not None and self.gate.portion else RELEASED_MAX
            turns = max(1, min(self._allowance(consumer), tokens, RELEASED_MAX))
        return self._release(slots, turns * TURN_MESSAGES)

    def _batch_for(self, offset: int) -> LoadedBatch | None:
        """Returns the batch of a waiting message. Returns None after requesting a read of it."""
        batch = self.batches.find(offset)
        if batch is None:
            is_short = self.has_rounds and self.waiting.window(offset, CHUNK).bit_count() <= SCATTERED_MAX
            self._next_read = Read(offset, self.cursor_epoch, True, is_short)
        return batch

    def _needed(self, batch: LoadedBatch) -> bool:
        if self.has_rounds and self.withheld:
            return True
        return super()._needed(batch) or bool(self.unknown.window(batch.first_offset, batch.count))

    def _drop_finished(self, batch: LoadedBatch) -> None:
        if not (self.has_rounds and self.withheld):
            super()._drop_finished(batch)

    # The limit per key

    def _count_per_key(self, messages_max: int) -> None:
        self.per_key = KeyLimit(messages_max, self.slots) if messages_max else None
        self.freed |= self.at_limit
        self.at_limit.clear()
        for consumer in self.consumers.values():
            for start, bits in consumer.pending.pieces():
                self._count_held(start, bits)

    def _count_held(self, start: int, bits: int) -> None:
        if self.per_key is not None:
            self.per_key.add(start, bits & ~self.unknown.window(start, bits.bit_length()))

    def _count_leases(self) -> bool:
        """Updates the counts from the cursor, in which leases change. Returns whether all leases are counted."""
        returned = self.cursor.returned
        if self.per_key is None:
            return True
        self._below_limit(self.per_key.count_leases(returned.leases.offsets & returned.delayed, returned.slots))
        return not self.per_key.has_uncounted

    def _below_limit(self, slots: set[int]) -> None:
        slots &= self.at_limit
        self.at_limit -= slots
        self.freed |= slots

    def _within_key_limit(self, start: int, bits: int) -> int:
        """Returns the waiting messages that the limit per key allows, and withholds the others."""
        excess = 0 if self.per_key is None else self.per_key.excess(start, bits)
        self._withhold_waiting(start, excess)
        return bits ^ excess

    # Slots

    def _record_slots(self, batch: LoadedBatch) -> None:
        if batch.slots is None:
            batch.slots = slots_in(batch.batches, self._first_slot, self._width)
        if self.slots.crowded():
            self.slots.keep([start for start, _ in self._indexed()], self.position)
        self.slots.record(batch.first_offset, batch.slots)

    def _indexed(self) -> Iterator[tuple[int, int]]:
        """Yields the messages whose slots are looked up in `slots`."""
        for consumer in self.consumers.values():
            yield from consumer.pending.pieces()
        for offsets in (self.waiting, self.reserved):
            yield from offsets.pieces()

    def _load_held_slots(self) -> bool:
        """Returns whether the slots of all pending messages are known. If not, requests the next missing batch."""
        while (offset := self.unknown.first()) >= 0:
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                return False
            self._record_slots(batch)
            held = self.unknown.window(batch.first_offset, batch.count)
            self.unknown.remove(batch.first_offset, held)
            self._found_held(batch, held)
        return True

    def _found_held(self, batch: LoadedBatch, bits: int) -> None:
        """Accounts for pending messages whose slots have just been read."""
        self._count_held(batch.first_offset, bits)

    @property
    def _has_delays_without_slot(self) -> bool:
        returned = self.cursor.returned
        return bool(returned.delays) and len(returned.slots) != len(returned.delayed)

    def _note_delayed(self, start: int, bits: int) -> None:
        """Records the slots of delayed messages in the cursor, which returns them when the messages are due."""
        for index, slot in zip(indices(bits), self.slots.of(start, bits), strict=True):
            self.cursor.returned.slots.setdefault(start + index, slot)

    def _is_blocked(self, slot: int) -> bool:
        return bool(self._blocked_slots) and self._blocked_slots[slot] == SET

    @property
    def _are_all_blocked(self) -> bool:
        return bool(self._blocked_slots) and not (1 << self._width) - 1 << self._first_slot & ~self.barred

    # Waiting messages

    def _add_waiting(self, start: int, bits: int) -> None:
        if self._blocked_slots or self.has_rounds:
            behind = sum(1 << index for index in indices(bits) if self._is_blocked(self.slots[start + index]))
            if self.has_rounds:
                behind |= self._crowded(start, bits ^ behind, RETURNED_MAX)
            self._withhold(start, behind)
            bits ^= behind
        self._let_wait(start, bits)

    def _let_wait(self, start: int, bits: int) -> None:
        self.waiting.add(start, bits)
        self.waiting_slots.update(self.slots.of(start, bits))

    def _crowded(self, start: int, bits: int, waiting_max: int) -> int:
        """Returns the messages that would give their slot more than `waiting_max` waiting messages."""
        if len(self.waiting) + bits.bit_count() <= waiting_max:
            return 0
        found = 0
        added: Counter[int] = Counter()
        for index, slot in zip(indices(bits), self.slots.of(start, bits), strict=True):
            added[slot] += 1
            if self.waiting_slots[slot] + added[slot] > waiting_max:
                found |= 1 << index
        return found

    def _remove_waiting(self, start: int, bits: int) -> None:
        self._unindex_waiting(start, self.waiting.remove(start, bits))

    def _remove_waiting_range(self, start: int, end: int) -> None:
        for piece, bits in self.waiting.take_range(start, end):
            self._unindex_waiting(piece, bits)

    def _unindex_waiting(self, start: int, bits: int) -> None:
        """Updates the indices for messages that are no longer waiting."""
        self._uncount_waiting(start, bits)

    def _uncount_waiting(self, start: int, bits: int) -> None:
        waiting = self.waiting_slots
        for slot in self.slots.of(start, bits):
            if (left := waiting.pop(slot)) > 1:
                waiting[slot] = left - 1
            else:
                self._unblock(slot)

    def _unblock(self, slot: int) -> None:
        """Re-evaluates a slot after one of the reasons for holding back its messages has gone."""
        if slot in self.withheld:
            self.freed.add(slot)

    def _due(self, offsets: BitMap64, slots: Mapping[int, int]) -> None:
        for offset, slot in slots.items():
            self.slots.put(offset, slot)
        if not self.has_rounds:
            super()._due(offsets, slots)
            return
        for start, bits in pieces_at(offsets):
            self._withhold(start, lowest_below(bits, self.position - start))

    # Withheld messages

    def _withhold(self, start: int, bits: int) -> None:
        if bits:
            self._began_withholding(self.withheld.add(offsets_of(start, bits), self.slots.of(start, bits)))

    def _began_withholding(self, slots: list[int]) -> None:
        if self.has_rounds:
            self.freed.update(slots)

    def _withhold_waiting(self, start: int, bits: int) -> None:
        if bits:
            self._withhold(start, bits)
            self._remove_waiting(start, bits)

    def _is_too_far(self) -> bool:
        return bool(self.withheld) and self.withheld.has_any_below(self.position - WITHHELD_SPAN_MAX + 1)

    def _release(self, slots: Iterable[int], messages_max: int) -> bool:
        """Releases the first withheld messages of each slot, unless it has waiting ones. Returns whether any were."""
        withheld, waiting, put = self.withheld, self.waiting_slots, self.slots.put
        released: list[int] = []
        for slot in slots:
            if slot in withheld and slot not in waiting and (count := self._capacity_of(slot, messages_max)):
                for offset in self._take_unacked(slot, count):
                    put(offset, slot)
                    released.append(offset)
        for start, bits in pieces_at(released):
            self._let_wait(start, bits)
        return bool(released)

    def _capacity_of(self, slot: int, messages_max: int) -> int:
        """Returns how many of the slot's messages may be released. If none may, a later event frees the slot again."""
        if self._blocked_slots and self._blocked_slots[slot] == SET:
            return 0
        if self.per_key is None:
            return messages_max
        if not (capacity := self.per_key.capacity(slot)):
            self.at_limit.add(slot)
        return min(capacity, messages_max)

    def _release_end(self, slot: int) -> int:
        """Returns the offset from which the slot's messages must stay withheld."""
        return NO_OFFSET

    def _take_unacked(self, slot: int, messages_max: int) -> Sequence[int]:
        next_unacked, below = self.cursor.next_unacked, self._release_end(slot)
        while taken := self.withheld.take(slot, messages_max, below):
            if found := [offset for offset in taken if next_unacked(offset) == offset]:
                return found
            self.withheld.drop_below(slot, next_unacked(taken[-1]))
            if slot not in self.withheld:
                self._unblock(slot)
                break
        return ()

    def _release_held(self, held: Sequence[tuple[int, int]]) -> None:
        """Stops withholding messages that an attaching consumer already holds."""
        theirs = BitMap64()
        for start, end in held:
            if start < self.position:
                theirs.add_range(start, end)
        for slot in list(self.withheld) if theirs else ():
            if taken := self.withheld.take_among(slot, theirs):
                for offset in taken:
                    if self.cursor.next_unacked(offset) == offset:
                        self.slots.put(offset, slot)
                        self._let_wait(offset, 1)
                self._unblock(slot)

    # Pending messages

    def _hold(self, state: DispatchConsumer, start: int, end: int) -> None:
        super()._hold(state, start, end)
        if self.per_key is not None:
            self._count_held(start, state.pending.window(start, end - start))

    def _hold_unexamined(self, state: DispatchConsumer, start: int, bits: int) -> None:
        super()._hold_unexamined(state, start, bits)
        self.unknown.add(start, bits)

    def _deliver_pending(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> Deliver:
        if self.per_key is not None:
            self.per_key.add(batch.first_offset, bits)
        return super()._deliver_pending(consumer, batch, bits)

    def _acked_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> int:
        acked = super()._acked_pending(state, pieces)
        if acked:
            self._unindex_pending(state, pieces)
        return acked

    def _requeue(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        for start, bits in pieces if self.cursor.returned.delays else ():
            known = bits & ~self.unknown.window(start, bits.bit_length())
            self._note_delayed(start, known & self.cursor.returned.delayed_bits(start, bits.bit_length()))
        self._unindex_pending(state, pieces)
        super()._requeue(state, pieces)

    def _unindex_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        """Updates the indices for messages that are no longer pending at this consumer."""
        for start, bits in pieces:
            if self.unknown:
                self.unknown.remove(start, bits)
            if self.per_key is not None:
                self._below_limit(self.per_key.remove(start, bits))

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self._count_per_key(0 if self.per_key is None else self.per_key.messages_max)
        for index in (self.slots, self.waiting_slots, self.unknown, self.withheld, self.freed):
            index.clear()

    # Invariants

    def _withheld_offsets(self) -> set[int]:
        return {offset for offsets in self.withheld.values() for offset in offsets}

    def _resumable(self) -> set[int]:
        """Returns the slots that are freed, or that a later event will free."""
        return {*self.waiting_slots, *self.freed, *self.at_limit, *filter(self._is_blocked, self.withheld)}

    def check(self, end_offset: int) -> None:
        super().check(end_offset)
        self.withheld.check()
        assert all(offset in self.held_ahead or offset in self.skipped_pending for offset in self.unknown)
        assert self.waiting_slots == Counter(self.slots[offset] for offset in self.waiting)
        assert not any(map(self._is_blocked, self.waiting_slots)), "blocked by ancestors, but waiting"
        assert self.withheld.keys() <= self._resumable(), "withheld forever"
        if self.per_key is None:
            assert not self.at_limit
            return
        known = (offset for one in self.consumers.values() for offset in one.pending if offset not in self.unknown)
        counts = Counter(self.slots[offset] for offset in known) + Counter(self.per_key.leased_slots.values())
        assert self.per_key.counts == counts
        assert not any(map(self.per_key.capacity, self.at_limit))


def offsets_of(start: int, bits: int) -> Sequence[int]:
    if bits & (bits + 1) == 0:
        return range(start, start + bits.bit_length())
    return [start + index for index in indices(bits)]
