"""Dispatch for a fair queue without key order, in which any consumer can receive any message of a round.

`by_slot.py` has the rules for rounds and for the limit per key. In addition:

1. The consumer with the fewest pending messages goes first, and gets an equal share of the waiting messages.
2. A message that its restricted consumer must not receive is reserved. As soon as there is a consumer without a
   restriction, the message returns to its slot, and only such consumers are served.
3. A message that a transaction holds is set aside when its turn comes, and returns to its slot if the transaction
   aborts.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Sequence

from magnetar.shard.dispatch.by_slot import SlotDispatch
from magnetar.shard.dispatch.dispatcher import Deliver, DispatchConsumer, Effect
from magnetar.shard.dispatch.flow import share
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet, lowest
from magnetar.shard.dispatch.queue import RESERVED_MAX, QueueCursor
from magnetar.wire.slots import SLOTS


class FairDispatch(SlotDispatch):
    """A queue dispatcher that serves slots in rotation."""

    def __init__(self, cursor: QueueCursor, first_slot: int = 0, last_slot: int = SLOTS - 1) -> None:
        super().__init__(cursor, first_slot, last_slot)
        self.is_fair = self.has_rounds = True
        self._committing = OffsetSet()
        """All messages that transactions hold. Those whose turn has come are also in `_passed_over`."""
        self._avoids_restricted = False

    # Events

    def filter_replaced(self) -> None:
        self._avoids_restricted = False
        self._return_reserved()
        super().filter_replaced()

    def set_held(self, ranges: Sequence[tuple[int, int]]) -> None:
        self.held, self._committing = ranges, OffsetSet(ranges)
        for start, bits in self._passed_over.pieces():
            self._withhold(start, self._passed_over.remove(start, bits & ~self._committing.window(start, CHUNK)))

    def hold_aborted(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Does nothing, because `set_held` has returned the messages to their slots."""

    # Decisions

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        if not self._are_all_blocked and self.has_capacity and self._load_held_slots():
            self._plan_rounds(end_offset, bytes_max, effects)

    def _deliver_rounds(self, bytes_max: int, effects: list[Effect]) -> None:
        passed: list[int] = []
        time_slice = 0
        while bytes_max > 0 and self._next_read is None:
            avoids_restricted = self._avoids_restricted and self._has_unrestricted
            if avoids_restricted:
                self._return_reserved()
            if not (self.waiting or self.freed) or len(self.reserved) >= RESERVED_MAX:
                break
            self._update_rotation()
            consumers = len(self._rotation)
            if (number := self._rotation.take()) is None:
                break
            passed.append(number)
            consumer = self.consumers[number]
            if not self._may_get(consumer) or (avoids_restricted and consumer.restriction is not None):
                continue
            if self._allowance(consumer) <= 0:
                break  # The subscription has reached one of its limits.
            if not self.waiting:
                freed, self.freed, time_slice = self.freed, set(), 0
                if not self._begin_round(freed, consumer):
                    break
            if (batch := self._batch_for(self.waiting.first())) is None:
                break
            time_slice = time_slice or share(len(self.waiting), consumers)
            waiting_before = len(self.waiting)
            if (delivery := self._deliver_waiting(consumer, batch, time_slice)) is not None:
                effects.append(delivery)
                bytes_max -= delivery.batch.size_bytes + len(delivery.selection)
            if len(self.waiting) < waiting_before:
                self._changed.add(passed.pop())
        self._changed.update(passed)

    def _deliver_waiting(self, consumer: DispatchConsumer, batch: LoadedBatch, time_slice: int) -> Deliver | None:
        """Delivers waiting messages of the batch. Those that turn out not to be deliverable stop waiting."""
        start = batch.first_offset
        waiting = self.waiting.window(start, batch.count)
        unacked = waiting & self._unacked(batch)
        committing = unacked & self._committing.window(start, batch.count) if self.held else 0
        refused = (unacked ^ committing) & consumer.refused(batch)
        if (bits := unacked ^ committing ^ refused) != waiting:
            self._remove_waiting(start, waiting ^ bits)
            self._passed_over.add(start, committing)
            self.reserved.add(start, refused)
            self._avoids_restricted |= refused != 0
        if self.cursor.returned.lost and bits:
            bits = self._within_suspects(consumer, batch, bits)
        most = min(self._allowance(consumer), time_slice)
        bits = self._fitting(consumer, batch, bits, most)
        bits = self._within_key_limit(start, lowest(bits, consumer.portion(batch, bits, most)))
        if not bits or not (bits := self._paced(consumer, batch, bits)):
            return None
        self._remove_waiting(start, bits)
        self._drop_finished(batch)
        return self._deliver_pending(consumer, batch, bits)

    # Messages that are set aside

    def _return_reserved(self) -> None:
        for start, bits in self.reserved.pieces():
            self._withhold(start, bits)
        self.reserved.clear()

    def _remove_waiting(self, start: int, bits: int) -> None:
        super()._remove_waiting(start, bits)
        if self.reserved:
            self.reserved.remove(start, bits)

    def _remove_waiting_range(self, start: int, end: int) -> None:
        super()._remove_waiting_range(start, end)
        self.reserved.remove_range(start, end)

    def _indexed(self) -> Iterator[tuple[int, int]]:
        yield from super()._indexed()
        yield from self._passed_over.pieces()

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self._passed_over.clear()
