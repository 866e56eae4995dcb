"""Dispatch for a queue subscription, in which each message goes to one consumer.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import Redeliveries
from magnetar.shard.dispatch.dispatcher import (
    CursorView,
    Deliver,
    Dispatch,
    DispatchConsumer,
    Effect,
    Read,
    Waiting,
    WaitReason,
)
from magnetar.shard.dispatch.flow import CONSUMER_UNACKED_MAX, SUBSCRIPTION_UNACKED_MAX, Credits, share
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet, first_bit, indices, lowest, ones, pieces_at, pieces_of
from magnetar.shard.dispatch.round_robin import RoundRobin

RANGE_IN_BITS_MAX = 16 * CHUNK
"""Acknowledged ranges up to this length are merged into bitmaps. Longer ranges are handled one by one."""

DUE_AT_ONCE_MAX = 10_000
"""Delayed messages stay delayed, even if due, while this many messages are waiting.

This saves memory: scattered offsets take far more space in the set of waiting messages than in the cursor.
"""

RESERVED_MAX = 1_000_000
"""Restricted consumers receive no new messages while this many are reserved, which bounds the memory for those."""


PRIORITY_STEP = 1 << 32
"""Each step of a consumer's priority counts as this many pending messages in the rotation, which no consumer has."""


class QueueCursor(CursorView, Protocol):
    """The part of a cursor that a queue dispatcher uses.

    The dispatcher also ends delays in the cursor. That change is not stored, because the shard's next owner can see
    from the due times which delays have expired.
    """

    @property
    def returned(self) -> Redeliveries: ...


class QueueDispatch(Dispatch):
    """Delivers messages to the consumers that have credit, in rotation, giving each an equal share of the backlog.

    If two consumers, one after the other, disconnect while holding a message, the broker treats it as a possible poison
    message, called a *suspect*. Harmless messages that were prefetched along with a poison message become suspects too.
    To separate them from the poison message, a consumer initially receives only one suspect at a time. Suspects keep
    their place in the delivery order, so while a suspect has to wait, the messages behind it wait too. The longer a
    consumer stays connected, the more suspects it may hold. With a fixed limit of one, a consumer that collects several
    messages before acknowledging them would wait forever.

    Redeliveries go first, lowest offset first. `RoundRobin` keeps the order of the consumers. A pass never iterates
    over all consumers, because there may be thousands.

    Attributes:
        waiting: The offsets in the waiting state. See `dispatcher.py`.
        reserved: The offsets that were about to go to a restricted consumer, which must not receive them. The other
            consumers receive them before any waiting message.
        held_ahead: Pending offsets at or above the position, which their consumers held before attaching.
        on_acked_elsewhere: Called with a consumer and those of its pending messages that another client acknowledged.
        skipped_pending: The pending offsets that the cursor has acknowledged, because they were skipped while their
            handlers were running. They keep their places under all limits.
        _changed: The consumers whose place in the rotation must be recomputed.
        _behind_end: The consumers that may not have been told that they have caught up.
    """

    cursor: QueueCursor

    def __init__(self, cursor: QueueCursor) -> None:
        super().__init__(cursor)
        self.waiting = OffsetSet()
        self.reserved = OffsetSet()
        self.unacked = 0
        self.held_ahead = OffsetSet()
        self._passed_over = OffsetSet()
        """The messages that are not delivered because transactions hold them."""
        self.on_acked_elsewhere: Callable[[int, Sequence[tuple[int, int]]], None] = lambda consumer, pieces: None
        self.skipped_pending: Container[int] = ()
        self._rotation = RoundRobin()
        self._deliveries = 0
        self._changed: set[int] = set()
        self._behind_end: dict[int, None] = {}

    # Events

    def attach(self, consumer: int, held: Sequence[tuple[int, int]] = ()) -> None:
        """Attaches a consumer.

        Args:
            held: The offsets that were delivered to this consumer earlier. The consumer keeps those that are not
                pending at another consumer.
        """
        assert consumer not in self.consumers
        state = self.consumers[consumer] = DispatchConsumer(consumer)
        self._move_to_back(state)
        for start, end in held:
            self._hold(state, start, end)

    def hold_skipped(self, consumer: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Makes acknowledged messages pending again, because an attaching consumer still runs their handlers."""
        state = self.consumers[consumer]
        for start, bits in OffsetSet(ranges).pieces():
            for other in self.consumers.values():
                bits &= ~other.pending.window(start, CHUNK)
            self._hold_unexamined(state, start, bits)

    def adopt(self, former: QueueDispatch) -> None:
        """Continues with the consumers of another dispatcher without key order, which notice nothing of the change."""
        self.cursor_epoch, self.caught_up_from = former.cursor_epoch, former.caught_up_from
        self.skipped_pending = former.skipped_pending
        for state in former.consumers.values():
            held, state.pending = state.pending, OffsetSet()
            self.consumers[state.id] = state
            self._move_to_back(state)
            for start, bits in held.pieces():
                self._hold_unexamined(state, start, bits)

    def credit(self, consumer: int, messages: int, size_bytes: int) -> None:
        super().credit(consumer, messages, size_bytes)
        self._changed.add(consumer)

    def stop(self, consumer: int) -> None:
        super().stop(consumer)
        self._changed.add(consumer)

    def withdraw(self, consumer: int) -> None:
        super().withdraw(consumer)
        self._changed.add(consumer)

    def refund(self, consumer: int, messages: int, size_bytes: int) -> None:
        super().refund(consumer, messages, size_bytes)
        if consumer in self.consumers:
            self._changed.add(consumer)

    def pause(self, consumer: int, paused: bool) -> None:
        super().pause(consumer, paused)
        self._changed.add(consumer)

    def filter_replaced(self) -> None:
        super().filter_replaced()
        for start, bits in self.reserved.pieces():
            self._add_waiting(start, bits)
        self.reserved.clear()

    def lose(self, consumer: int) -> None:
        """Marks a consumer as disconnected. It receives nothing but keeps its messages until `rejoin` or `detach`."""
        state = self.consumers[consumer]
        state.is_lost = state.paused = True
        self._changed.add(consumer)

    def rejoin(self, consumer: int, held: Sequence[tuple[int, int]]) -> None:
        """Reconnects a consumer, with no credit.

        Pending messages that are not in `held` never reached the consumer, and are redelivered.
        """
        state = self.consumers[consumer]
        state.is_lost = state.paused = state.caught_up = state.at_end = False
        state.credits = Credits()
        self._changed.add(consumer)
        self._behind_end[consumer] = None
        kept = OffsetSet(held)
        missing = [(start, bits & ~kept.window(start, CHUNK)) for start, bits in state.pending.pieces()]
        for start, bits in missing:
            state.pending.remove(start, bits)
        self._requeue(state, [(start, bits) for start, bits in missing if bits])
        for start, end in held:
            self._hold(state, start, end)

    def detach(self, consumer: int) -> None:
        """Removes a consumer. Its pending messages are redelivered, except for the ones that the cursor delays."""
        state = self.consumers[consumer]
        self._requeue(state, state.pending.pieces())
        del self.consumers[consumer]
        self._rotation.remove(consumer)
        self._changed.discard(consumer)
        self._behind_end.pop(consumer, None)

    def acked(self, consumer: int | None, ranges: Sequence[tuple[int, int]]) -> None:
        """Removes acknowledged messages from whichever consumer holds them. `consumer` sent the acknowledgement."""
        state = self.consumers.get(consumer) if consumer is not None else None
        for start, end in ranges:
            if end - start > RANGE_IN_BITS_MAX:
                self._acked_range(start, end, state)
        for start, bits in pieces_of(item for item in ranges if item[1] - item[0] <= RANGE_IN_BITS_MAX):
            acked = self._acked_pending(state, [(start, state.pending.remove(start, bits))]) if state is not None else 0
            if acked != bits.bit_count():
                self._acked_elsewhere(start, bits)

    def _acked_range(self, start: int, end: int, sender: DispatchConsumer | None) -> None:
        self._remove_waiting_range(start, end)
        for state in self.consumers.values():
            pieces = state.pending.take_range(start, end)
            if self._acked_pending(state, pieces) and state is not sender:
                self.on_acked_elsewhere(state.id, pieces)

    def _acked_elsewhere(self, start: int, bits: int) -> None:
        self._remove_waiting(start, bits)
        for other in self.consumers.values():
            if other.pending and (held := other.pending.remove(start, bits)):
                self._acked_pending(other, [(start, held)])
                self.on_acked_elsewhere(other.id, [(start, held)])

    def nack(self, consumer: int, start: int, end: int) -> int:
        """Requeues the consumer's pending messages with start <= offset < end. Returns how many there were.

        The cursor must already have counted and delayed them (see `pending_among`).
        """
        state = self.consumers[consumer]
        before = self.unacked
        self._requeue(state, state.pending.take_range(start, end))
        return before - self.unacked

    def set_held(self, ranges: Sequence[tuple[int, int]]) -> None:
        super().set_held(ranges)
        self._passed_over = OffsetSet(ranges)

    def hold_aborted(self, ranges: Sequence[tuple[int, int]]) -> None:
        for start, bits in self._without_consumer(ranges):
            bits &= ~self.waiting.window(start, CHUNK) & ~self.cursor.returned.delayed_bits(start, CHUNK)
            bits &= ~self.reserved.window(start, CHUNK)
            self._add_waiting(start, lowest_below(bits, self.position - start))

    def _without_consumer(self, ranges: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Yields the messages in these ranges that are neither acknowledged nor pending, as an offset and a bit set."""
        for start, bits in OffsetSet(ranges).pieces():
            for consumer in self.consumers.values():
                bits &= ~consumer.pending.window(start, CHUNK)
            selection = self.cursor.unacked_selection(start, CHUNK) if bits else None
            if selection is not None and (bits := bits & int.from_bytes(selection, "little") if selection else bits):
                yield start, bits

    def pending_among(self, consumer: int, ranges: Iterable[tuple[int, int]]) -> BitMap64:
        """Returns which of these offsets are pending at the consumer."""
        pending = self.consumers[consumer].pending
        return BitMap64(
            piece + index
            for start, end in ranges
            for piece, bits in pending.pieces_between(start, end)
            for index in indices(bits)
        )

    def pending_below(self, offset: int) -> BitMap64:
        """Returns the messages below the offset that consumers hold, including disconnected ones that may reconnect."""
        below = BitMap64()
        for consumer in self.consumers:
            below |= self.pending_among(consumer, [(0, offset)])
        return below

    def suspects_of(self, consumer: int) -> list[tuple[int, int]]:
        """Returns the consumer's suspects, as ranges: messages whose earlier consumers disconnected holding them."""
        state = self.consumers[consumer]
        return [(offset, offset + 1) for offset in sorted(state.suspects)] if self._has_suspect(state) else []

    def trust(self) -> bool:
        """Doubles the suspect limit of each consumer that has stayed connected while holding suspects.

        Returns whether any such consumer exists.
        """
        tried = [state for state in self.consumers.values() if not state.is_lost and self._has_suspect(state)]
        for state in tried:
            state.suspects_max = min(2 * state.suspects_max, CONSUMER_UNACKED_MAX)
        return bool(tried)

    def slots_of(self, offsets: BitMap64) -> bytes:
        """Returns the slots of these messages for `CursorRedelivery.slots`. A plain queue has none."""
        return b""

    def limit_slots(self, consumer: int, messages_max: int) -> None:
        """Limits the consumer's pending messages per slot; 0 removes the limit. Has an effect only with key order."""

    def note_keyless(self, consumer: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Records that these pending messages have no key. Call this after the cursor delays them and before `nack`."""

    def end_delays(self, now_us: int) -> None:
        """Requeues delayed messages that are due, up to DUE_AT_ONCE_MAX waiting messages."""
        capacity = DUE_AT_ONCE_MAX - self._ready_count()
        if capacity > 0:
            self._due(*self.cursor.returned.take_due(now_us, capacity))

    def end_delays_of(self, held: Iterable[tuple[int, int]], now_us: int) -> None:
        """Ends the expired delays of messages that an attaching consumer holds.

        The shard's former owner already delivered these messages when their delays expired.
        """
        offsets = BitMap64()
        for start, end in held:
            offsets.add_range(start, end)
        self._due(*self.cursor.returned.take_due(now_us, len(offsets), offsets))

    def trimmed(self, start_offset: int) -> None:
        self.cursor.returned.forget([(0, start_offset)])
        self.acked(None, [(0, start_offset)])
        self.held_ahead.remove_range(0, max(self.position, start_offset))
        super().trimmed(start_offset)

    def next_offset(self) -> int:
        return min(first for first in (self.waiting.first(), self.reserved.first(), self.position) if first >= 0)

    # Decisions

    def explain(self, end_offset: int) -> list[Waiting]:
        if all(consumer.is_lost for consumer in self.consumers.values()):
            return [Waiting(WaitReason.NO_CONSUMER)]
        delayed, leased = len(self.cursor.returned.delayed), self.cursor.returned.leased_count
        causes = [Waiting(WaitReason.DELAYED, None, delayed - leased)] if delayed > leased else []
        if leased:
            causes.append(Waiting(WaitReason.LEASED, None, leased))
        if self.reserved and not self._has_unrestricted:
            causes.append(Waiting(WaitReason.FORMER_FILTER, None, len(self.reserved)))
        if self._gets_nothing_new:
            of_broker = self.cursor.returned.broker_is_full
            limit = WaitReason.BROKER_DELAYED_MAX if of_broker else WaitReason.DELAYED_MAX
            causes.append(Waiting(limit, None, delayed))
        if self._at_end(end_offset):
            return causes or [Waiting(WaitReason.NOTHING_TO_READ)]
        if gated := self._why_gated():
            return causes + gated
        if self.unacked >= SUBSCRIPTION_UNACKED_MAX:
            causes.append(Waiting(WaitReason.SUBSCRIPTION_UNACKED, None, self.unacked))
        for consumer in self.consumers.values():
            if consumer.is_lost:
                causes.append(Waiting(WaitReason.LOST, consumer.id))
            elif consumer.paused:
                causes.append(Waiting(WaitReason.BUFFER_FULL, consumer.id))
            elif consumer.pacer.is_waiting:
                causes.append(Waiting(WaitReason.RATE_LIMIT, consumer.id))
            elif not consumer.credits.open:
                causes.append(Waiting(WaitReason.NO_CREDIT, consumer.id))
            elif len(consumer.pending) >= CONSUMER_UNACKED_MAX:
                causes.append(Waiting(WaitReason.CONSUMER_UNACKED, consumer.id, len(consumer.pending)))
            elif consumer.suspects and self._has_suspect(consumer):
                causes.append(Waiting(WaitReason.SUSPECT, consumer.id))
        if not causes and self.reading is not None:
            causes.append(Waiting(WaitReason.READING))
        return causes

    def check(self, end_offset: int) -> None:
        super().check(end_offset)
        self.waiting.check()
        assert self.unacked == sum(len(consumer.pending) for consumer in self.consumers.values())
        for consumer in self.consumers.values():
            place = (_load(consumer), consumer.last_delivery) if self._may_get(consumer) else None
            assert consumer.id in self._changed or self._rotation.place(consumer.id) == place, (
                "the consumer has the wrong place in the rotation"
            )
            assert consumer.caught_up or consumer.id in self._behind_end, (
                "the consumer would not be told that it has caught up"
            )
        held = {*self.waiting, *self.reserved}
        assert all(offset < self.position for offset in held)
        held |= set(self.cursor.returned.delayed)
        assert len(held) == len(self.waiting) + len(self.reserved) + len(self.cursor.returned.delayed), (
            "delayed, but waiting"
        )
        withheld = {
            offset for offset in self._withheld_offsets() if self.cursor.unacked_selection(offset, 1) is not None
        }
        assert not held & withheld, "withheld, but delayed or waiting"
        held |= withheld
        for consumer in self.consumers.values():
            pending = set(consumer.pending)
            assert not held & pending, "an offset is in two states"
            assert {offset for offset in pending if offset >= self.position} <= set(self.held_ahead)
            held |= pending
        tracked = (offset for offset in held if offset not in self.skipped_pending)
        assert all(self.cursor.unacked_selection(offset, 1) is not None for offset in tracked), (
            "an acknowledged offset is still tracked"
        )
        held |= set(self._passed_over)
        for offset in range(self.cursor.floor, self.position):
            assert offset in held or self.cursor.unacked_selection(offset, 1) is None, f"lost: offset=`{offset}`"

    # Parts

    @property
    def _gets_nothing_new(self) -> bool:
        """Whether new messages are held back because too many messages are delayed.

        A message counts as new only if it follows the last delayed message. This matters for a newly created
        dispatcher, whose scan has not reached that message yet.
        """
        returned = self.cursor.returned
        return returned.is_full and self.position > returned.delayed.max()

    def _withheld_offsets(self) -> Iterable[int]:
        """Returns the offsets that are below the position but withheld rather than waiting. Used by `check`."""
        return ()

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self.waiting.clear()
        self.reserved.clear()
        self.held_ahead.clear()
        self.unacked = 0
        for consumer in self.consumers.values():
            consumer.pending.clear()
        self._changed.update(self.consumers)
        self._behind_end.update(dict.fromkeys(self.consumers))

    def _needed(self, batch: LoadedBatch) -> bool:
        return super()._needed(batch) or self._is_set_aside(batch)

    def _is_set_aside(self, batch: LoadedBatch) -> bool:
        """Returns whether any message of the batch is waiting or reserved."""
        first, count = batch.first_offset, batch.count
        return bool(self.waiting.window(first, count) or (self.reserved and self.reserved.window(first, count)))

    @property
    def _has_unrestricted(self) -> bool:
        return any(one.restriction is None and not one.credits.is_stopped for one in self.consumers.values())

    def is_drained(self, end_offset: int) -> bool:
        return self._tail_at == self.position == end_offset and not (self.waiting or self.reserved or self._behind_end)

    def _at_end(self, end_offset: int) -> bool:
        return self.position >= end_offset and not self.waiting and not (self.reserved and self._has_unrestricted)

    def _hold(self, state: DispatchConsumer, start: int, end: int) -> None:
        """Makes the messages in the range pending at this consumer, unless they are already pending or delayed.

        Among the offsets below the scan position, only waiting messages meet this condition.
        """
        selection = self.cursor.unacked_selection(start, end - start)
        if selection is None:
            return
        bits = int.from_bytes(selection, "little") if selection else ones(end - start)
        seen = lowest_below(bits, self.position - start)
        ahead = bits ^ seen
        seen &= self.waiting.window(start, end - start) | self.reserved.window(start, end - start)
        ahead &= ~self.held_ahead.window(start, end - start)
        if ahead and self.cursor.returned.delays:
            ahead &= ~self.cursor.returned.delayed_bits(start, end - start)
        self._remove_waiting(start, seen)
        self._hold_unexamined(state, start, ahead)
        state.pending.add(start, seen)
        self.unacked += seen.bit_count()
        if self.cursor.returned.lost:
            state.suspects.update(start + index for index in self.cursor.returned.suspects(start, seen | ahead))

    def _may_get(self, consumer: DispatchConsumer) -> bool:
        """Returns whether the consumer may receive messages, ignoring the subscription's limit on unacknowledged
        messages.
        """
        if consumer.paused or consumer.pacer.is_waiting:
            return False
        return consumer.credits.open and len(consumer.pending) < CONSUMER_UNACKED_MAX

    def _allowance(self, consumer: DispatchConsumer) -> int:
        """Returns how many messages the consumer may receive now."""
        if consumer.paused or consumer.pacer.is_waiting or not consumer.credits.open:
            return 0
        allowed = min(
            consumer.credits.messages,
            CONSUMER_UNACKED_MAX - len(consumer.pending),
            SUBSCRIPTION_UNACKED_MAX - self.unacked,
        )
        return allowed if self.gate is None else self._room(allowed)

    def _room(self, messages_max: int) -> int:
        if self.gate is None:
            return messages_max
        return self.gate.room(self.unacked + self.cursor.returned.leased_count, messages_max)

    def _divides_for(self, consumer: DispatchConsumer) -> bool:
        return True

    def _move_to_back(self, consumer: DispatchConsumer) -> None:
        self._deliveries += 1
        consumer.last_delivery = self._deliveries
        self._changed.add(consumer.id)
        self._behind_end[consumer.id] = None

    def _update_rotation(self) -> None:
        for number in self._changed:
            consumer = self.consumers[number]
            if self._may_get(consumer):
                self._rotation.put(number, _load(consumer), consumer.last_delivery)
            else:
                self._rotation.remove(number)
        self._changed.clear()

    def _receivers(self) -> Iterable[DispatchConsumer]:
        return [self.consumers[number] for number in self._behind_end]

    def _notify_caught_up(self, end_offset: int, effects: list[Effect]) -> None:
        super()._notify_caught_up(end_offset, effects)
        self._behind_end.clear()

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        undelivered = len(self.waiting) + len(self.reserved) + end_offset - self.position
        if undelivered <= 0:
            return
        self._update_rotation()
        if not self._rotation:
            return
        time_slice = share(undelivered, len(self._rotation))
        again: deque[DispatchConsumer] = deque()
        while bytes_max > 0 and self.unacked < SUBSCRIPTION_UNACKED_MAX and (self.gate is None or self._room(1)):
            number = self._rotation.take((again[0].priority + 1) * PRIORITY_STEP) if again else self._rotation.take()
            if number is None and not again:
                return
            consumer = again.popleft() if number is None else self.consumers[number]
            self._changed.add(consumer.id)
            left = time_slice
            while left > 0 and bytes_max > 0 and (allowed := self._allowance(consumer)) > 0:
                delivery = self._next_delivery(consumer, left, time_slice, allowed, end_offset)
                if delivery is None:
                    if consumer.pacer.is_waiting:
                        break  # Another consumer may belong to a principal that has not reached its rate limit.
                    if consumer.restriction is not None and self.reserved:
                        break  # Another consumer may be able to take the reserved messages.
                    if not self.cursor.returned.lost or self._next_read is not None or self._at_end(end_offset):
                        return
                    break  # Another consumer may be able to take the suspect that this one cannot.
                effects.append(delivery)
                left -= delivery.messages
                bytes_max -= delivery.batch.size_bytes + len(delivery.selection)
            if left <= 0:
                again.append(consumer)

    def _next_delivery(
        self, consumer: DispatchConsumer, left: int, time_slice: int, allowed: int, end_offset: int
    ) -> Deliver | None:
        """Delivers the next messages from one batch or slice, at most `allowed` of them.

        Normally the consumer receives the `left` messages that remain in its time slice. If the batch has at most
        `time_slice` deliverable messages, the consumer receives all of them, so that the batch is not sent twice.
        Returns None if nothing is left or the batch must be read first.
        """
        waiting = self.waiting
        if consumer.restriction is not None:
            if not self._reserve_refused(consumer, end_offset):
                return None
        elif self.reserved:
            waiting = self.reserved
        while (offset := waiting.first()) >= 0:
            batch = self.batches.find(offset)
            if batch is None:
                self._next_read = Read(offset, self.cursor_epoch, True)
                return None
            bits = waiting.window(batch.first_offset, batch.count) & self._unacked(batch)
            if self.cursor.returned.lost and bits:
                bits = self._within_suspects(consumer, batch, bits)
                if not bits:
                    return None
            bits = self._fitting(consumer, batch, bits, min(allowed, left))
            most = min(allowed, left if bits.bit_count() > time_slice else time_slice)
            bits = lowest(bits, consumer.portion(batch, bits, most))
            if bits:
                if not (bits := self._paced(consumer, batch, bits)):
                    return None
                waiting.remove(batch.first_offset, bits)
                self._drop_finished(batch)
                return self._deliver_pending(consumer, batch, bits)
            waiting.remove_range(batch.first_offset, batch.end_offset)
            waiting = waiting or self.waiting
        while not self._gets_nothing_new and (batch := self._batch_at_position(end_offset)) is not None:
            bits = self._unseen(batch)
            free = self._within_suspects(consumer, batch, bits) if self.cursor.returned.lost else bits
            if bits and not free:
                return None
            free = self._fitting(consumer, batch, free, min(allowed, left))
            most = min(allowed, left if free.bit_count() > time_slice else time_slice)
            chosen = lowest(free, consumer.portion(batch, free, most))
            if chosen and not (chosen := self._paced(consumer, batch, chosen)):
                return None
            rest = bits ^ chosen
            self._advance(batch.first_offset + first_bit(rest) if rest else batch.end_offset)
            self._drop_finished(batch)
            if chosen:
                return self._deliver_pending(consumer, batch, chosen)
        return None

    def _reserve_refused(self, consumer: DispatchConsumer, end_offset: int) -> bool:
        """Prepares a delivery to a restricted consumer, which receives only waiting messages.

        Scans until a batch has waiting messages for the consumer, and reserves those that it must not receive. Returns
        False if there is no such batch, or if one must be read first.
        """
        while True:
            if (offset := self.waiting.first()) >= 0:
                if (batch := self.batches.find(offset)) is None:
                    self._next_read = Read(offset, self.cursor_epoch, True)
                    return False
                bits = self.waiting.window(batch.first_offset, batch.count) & self._unacked(batch)
                self.waiting.remove_range(batch.first_offset, batch.end_offset)
            elif (
                self._gets_nothing_new
                or len(self.reserved) >= RESERVED_MAX
                or (batch := self._batch_at_position(end_offset)) is None
            ):
                return False
            else:
                bits = self._unseen(batch)
                self._advance(batch.end_offset)
            refused = bits & consumer.refused(batch)
            self.reserved.add(batch.first_offset, refused)
            self.waiting.add(batch.first_offset, bits ^ refused)
            if bits != refused:
                return True
            self._drop_finished(batch)

    def _deliver_pending(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> Deliver:
        batch, bits = batch.narrowed(bits)
        consumer.pending.add(batch.first_offset, bits)
        self.unacked += bits.bit_count()
        self._move_to_back(consumer)
        returned = self.cursor.returned
        if returned.lost:
            consumer.suspects.update(
                batch.first_offset + index for index in returned.suspects(batch.first_offset, bits)
            )
        first = batch.first_offset
        delivery = self._deliver(consumer, batch, bits, returned.counts(first, bits) if returned else ())
        if delivery.redeliveries:
            return delivery._replace(excused=returned.excused.pairs(first, bits), expired=returned.expired(first, bits))
        return delivery

    def _has_suspect(self, consumer: DispatchConsumer) -> bool:
        is_suspect, pending = self.cursor.returned.is_suspect, consumer.pending
        consumer.suspects = {offset for offset in consumer.suspects if offset in pending and is_suspect(offset)}
        return bool(consumer.suspects)

    def _within_suspects(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> int:
        """Returns the longest prefix of these messages that keeps the consumer within its suspect limit."""
        if not self._has_suspect(consumer):
            consumer.suspects_max = 1
        suspects = self.cursor.returned.suspects(batch.first_offset, bits)
        refused = suspects[max(0, consumer.suspects_max - len(consumer.suspects)) :]
        return bits & ones(refused[0]) if refused else bits

    def _unacked(self, batch: LoadedBatch) -> int:
        bits = super()._unacked(batch)
        return bits & ~self._passed_over.window(batch.first_offset, batch.count) if self.held else bits

    def _unseen(self, batch: LoadedBatch) -> int:
        bits = super()._unseen(batch)
        if self.held_ahead:
            bits &= ~self.held_ahead.window(batch.first_offset, batch.count)
        if self.cursor.returned.delays:
            bits &= ~self.cursor.returned.delayed_bits(batch.first_offset, batch.count)
        return bits

    def _advance(self, position: int) -> None:
        self.position = position
        if self.held_ahead:
            self.held_ahead.remove_range(0, position)

    def _skip_acked(self, end_offset: int) -> None:
        super()._skip_acked(end_offset)
        self._advance(self.position)

    def _drop_finished(self, batch: LoadedBatch) -> None:
        """Discards the batch if all its messages have been examined and none is waiting."""
        if batch.end_offset <= self.position and not self._is_set_aside(batch):
            self.batches.discard(batch)

    # State transitions of offsets. SlotDispatch overrides them to maintain its own indices.

    def _acked_pending(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> int:
        """Accounts for acknowledged messages that were removed from the consumer's pending set. Returns their count."""
        acked = 0
        for start, bits in pieces:
            acked += bits.bit_count()
            if self.held_ahead:
                self.held_ahead.remove(start, bits)
        self.unacked -= acked
        if acked:
            self._changed.add(state.id)
        return acked

    def _requeue(self, state: DispatchConsumer, pieces: Sequence[tuple[int, int]]) -> None:
        """Queues messages for redelivery that are no longer pending at this consumer."""
        self._changed.add(state.id)
        for start, bits in pieces:
            self.unacked -= bits.bit_count()
            if self.held_ahead:
                bits ^= self.held_ahead.remove(start, bits)
            if self.cursor.returned.delays:
                bits &= ~self.cursor.returned.delayed_bits(start, bits.bit_length())
            self._add_waiting(start, bits)

    def _due(self, offsets: BitMap64, slots: Mapping[int, int]) -> None:
        """Requeues messages whose delay has ended."""
        for start, bits in pieces_at(offsets):
            self._add_waiting(start, lowest_below(bits, self.position - start))

    def _ready_count(self) -> int:
        """Returns how many waiting messages need only an available consumer."""
        return len(self.waiting)

    def _add_waiting(self, start: int, bits: int) -> None:
        self.waiting.add(start, bits)

    def _remove_waiting(self, start: int, bits: int) -> None:
        self.waiting.remove(start, bits)
        if self.reserved:
            self.reserved.remove(start, bits)

    def _remove_waiting_range(self, start: int, end: int) -> None:
        self.waiting.remove_range(start, end)
        self.reserved.remove_range(start, end)

    def _hold_unexamined(self, state: DispatchConsumer, start: int, bits: int) -> None:
        """Makes messages pending that this dispatcher has in no other state."""
        self.held_ahead.add(start, bits ^ lowest_below(bits, self.position - start))
        state.pending.add(start, bits)
        self.unacked += bits.bit_count()
        self._changed.add(state.id)


def _load(consumer: DispatchConsumer) -> int:
    return consumer.priority * PRIORITY_STEP + len(consumer.pending)


def lowest_below(bits: int, count: int) -> int:
    """Returns the bits whose index is below `count`."""
    if count >= bits.bit_length():
        return bits
    return bits & ones(count) if count > 0 else 0
