"""Dispatch for a stream subscription or a reader, in which one consumer receives every message in order.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable, Sequence

from magnetar.shard.dispatch.dispatcher import (
    Activated,
    CursorView,
    Deactivated,
    Dispatch,
    DispatchConsumer,
    Effect,
    Waiting,
    WaitReason,
)
from magnetar.shard.dispatch.flow import TIME_SLICE_MESSAGES_MAX
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import OffsetSet, first_bit, lowest, ones


class StreamDispatch(Dispatch):
    """Delivers batches, in order, to one active consumer. The other consumers are on standby.

    The active consumer stays active as long as it is eligible and has not released the shard. After that, `choose`
    picks a successor among the eligible consumers, by default the one that attached first. The successor starts at the
    cursor's ack floor with a new cursor epoch.

    After a split or merge, the shard is blocked until the messages in its ancestor shards are acknowledged. During that
    time a consumer is eligible only if it has *followed* the ancestors, meaning that it has itself read all of them to
    their ends. Such a consumer already has all older messages, so it preserves their order. A seek invalidates this, so
    the consumer's seek count must equal the seek count of this shard's cursor.

    A restricted consumer stops before the first message that it must not receive. It cannot pass over that message,
    because its next cumulative acknowledgement would include it.

    Attributes:
        is_stalled: Whether the active consumer has stopped before such a message.
        on_stalled: Called when that happens.
        avoids_restricted: Whether that has happened since the filter was replaced.
        is_released: Whether the active consumer was asked to release the shard. It receives nothing more, and detaches
            when it has finished the messages that it holds.
    """

    def __init__(self, cursor: CursorView, choose: Callable[[Sequence[int]], int] = lambda consumers: consumers[0]):
        super().__init__(cursor)
        self.active: int | None = None
        self.is_released = False
        self.is_stalled = self.avoids_restricted = False
        self.on_stalled: Callable[[], None] = lambda: None
        self._choose = choose
        self._followed: dict[int, int] = {}
        self._reserved_for: int | None = None
        self._changes: list[tuple[int, bool]] = []
        """Consumers that have become active or inactive and have not been notified yet."""

    def attach(self, consumer: int, held: Iterable[tuple[int, int]] = (), followed: int | None = None) -> None:
        """Attaches a consumer, which becomes active if it is eligible and no other consumer is active.

        Args:
            held: The offsets that were delivered to this consumer earlier. They are not delivered to it again.
            followed: The subscription's seek count at the time when the consumer read all ancestors to their ends, or
                None if it has not read them.
        """
        assert consumer not in self.consumers
        state = DispatchConsumer(consumer)
        state.pending = OffsetSet(held)
        self.consumers[consumer] = state
        if followed is not None:
            self._followed[consumer] = followed
        if self.active is None and self._may_serve(consumer):
            self.active = consumer
            self._activate()

    def detach(self, consumer: int) -> None:
        del self.consumers[consumer]
        self._followed.pop(consumer, None)
        if consumer == self._reserved_for:
            self._reserved_for = None
        self._elect()

    def reserve(self, consumer: int | None) -> None:
        """Keeps a blocked shard from all other consumers, even if they have followed. None ends the reservation."""
        self._reserved_for = consumer
        self._elect()

    def appoint(self, consumer: int) -> None:
        """Makes the consumer the active one, if it is eligible."""
        if consumer != self.active and self._may_serve(consumer):
            self._replace_active(consumer)

    def filter_replaced(self) -> None:
        super().filter_replaced()
        self.is_stalled = self.avoids_restricted = False

    def unrestricted(self, consumers: Iterable[int]) -> list[int]:
        """Returns those of the consumers that are eligible and may receive every message."""
        return [one for one in consumers if self.consumers[one].restriction is None and self._may_serve(one)]

    def release(self) -> None:
        """Records that the active consumer was asked to release the shard."""
        assert self.active is not None
        self.is_released = True

    def replace(self) -> None:
        """Replaces an active consumer that did not release the shard in time.

        If no other consumer is eligible, the active consumer stays and must still release the shard.
        """
        others = [consumer for consumer in self.consumers if consumer != self.active and self._may_serve(consumer)]
        if others:
            self._replace_active(self._choose(others))

    def bar(self, slots: int) -> None:
        """Sets the slots blocked by ancestors. For a stream, any blocked slot blocks the whole shard."""
        super().bar(slots)
        self._elect()

    def acked(self, consumer: int | None, ranges: Sequence[tuple[int, int]]) -> None:
        """Forgets the messages that the cursor has acknowledged."""
        for state in self.consumers.values():
            if state.pending:
                for start, end in ranges:
                    state.pending.remove_range(start, end)

    def next_offset(self) -> int:
        return max(self.position, self.cursor.floor)

    def seek(self, offset: int) -> None:
        super().seek(offset)
        for consumer in self.consumers.values():
            consumer.pending.clear()
        self._elect()

    def awaits_holds(self) -> bool:
        return bool(self.held) and self.next_offset() < self.held[-1][1]

    def explain(self, end_offset: int) -> list[Waiting]:
        if not self.consumers:
            return [Waiting(WaitReason.NO_CONSUMER)]
        if self.active is None:
            return [Waiting(WaitReason.ANCESTORS)]
        causes = [Waiting(WaitReason.STANDBY, consumer) for consumer in self.consumers if consumer != self.active]
        active = self.consumers[self.active]
        if self.is_released:
            causes.append(Waiting(WaitReason.RELEASED, active.id))
        elif self._at_end(end_offset):
            causes.append(Waiting(WaitReason.NOTHING_TO_READ))
        elif gated := self._why_gated():
            causes += gated
        elif self.is_stalled:
            causes.append(Waiting(WaitReason.FORMER_FILTER))
        elif active.paused:
            causes.append(Waiting(WaitReason.BUFFER_FULL, active.id))
        elif active.pacer.is_waiting:
            causes.append(Waiting(WaitReason.RATE_LIMIT, active.id))
        elif not active.credits.open:
            causes.append(Waiting(WaitReason.NO_CREDIT, active.id))
        elif self.reading is not None:
            causes.append(Waiting(WaitReason.READING))
        return causes

    def _may_serve(self, consumer: int) -> bool:
        if not self.is_blocked:
            return True
        return self._followed.get(consumer) == self.cursor.seeks and self._reserved_for in (None, consumer)

    def _elect(self) -> None:
        if self.active is None or self.active not in self.consumers or not self._may_serve(self.active):
            able = [consumer for consumer in self.consumers if self._may_serve(consumer)]
            successor = self._choose(able) if able else None
            if successor != self.active:
                self._replace_active(successor)

    def _replace_active(self, consumer: int | None) -> None:
        if self.active is not None and self.active in self.consumers:
            self._changes.append((self.active, False))
        if consumer is not None:
            self._changes.append((consumer, True))
        self.active = consumer
        self.is_released = False
        self._activate()

    def _activate(self) -> None:
        self.cursor_epoch += 1
        self._restart(self.cursor.floor)

    def _restart(self, offset: int) -> None:
        super()._restart(offset)
        self.is_stalled = False

    def _receivers(self) -> Iterable[DispatchConsumer]:
        return [] if self.active is None or self.is_released else [self.consumers[self.active]]

    def _finished(self, end_offset: int) -> Iterable[DispatchConsumer]:
        return self._receivers() if self._at_end(end_offset) else ()

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        if self._changes:
            self._notify_changes(effects)
        if self.active is None or self.is_released:
            return
        active = self.consumers[self.active]
        while bytes_max > 0 and active.credits.open and not active.paused and not active.pacer.is_waiting:
            if self.gate is not None and not self._room(1):
                return
            batch = self._batch_at_position(end_offset)
            if batch is None:
                return
            bits = self._unseen(batch)
            if active.pending:
                bits &= ~active.pending.window(batch.first_offset, batch.count)
            chosen = bits
            if active.restriction is not None:
                chosen = self._before_refused(active, batch, bits)
                if self.is_stalled:
                    return
            most = min(active.credits.messages, TIME_SLICE_MESSAGES_MAX)
            chosen = self._fitting(active, batch, chosen, most)
            if active.is_unit is not None:
                chosen = lowest(chosen, active.portion(batch, chosen, most))
            chosen = self._paced(active, batch, chosen)
            if chosen == bits:
                self.position = batch.end_offset
                self.batches.discard(batch)
            else:
                self.position = batch.first_offset + first_bit(bits ^ chosen)
            if chosen:
                effects.append(delivery := self._deliver(active, *batch.narrowed(chosen), ()))
                bytes_max -= delivery.batch.size_bytes

    def _before_refused(self, active: DispatchConsumer, batch: LoadedBatch, bits: int) -> int:
        """Returns the messages before the first one that the consumer must not receive, and updates `is_stalled`."""
        refused = bits & active.refused(batch)
        allowed = bits & ones(first_bit(refused)) if refused else bits
        was_stalled, self.is_stalled = self.is_stalled, bool(refused) and not allowed
        if self.is_stalled and not was_stalled:
            self.avoids_restricted = True
            self.on_stalled()
        return allowed

    def _notify_changes(self, effects: list[Effect]) -> None:
        changes, self._changes = self._changes, []
        for consumer, is_active in changes:
            if consumer in self.consumers:
                effects.append(Activated(consumer, self.next_offset()) if is_active else Deactivated(consumer))
