"""Dispatch of a stream subscription, and of a reader: one consumer gets every message in order. Pure."""

from __future__ import annotations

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
from magnetar.shard.dispatch.offset_set import OffsetSet


class StreamDispatch(Dispatch):
    """One consumer is active and gets whole batches, in order. The others are on standby.

    The active consumer stays active while it may be served, and until it has released the shard. Then `choose` names
    its successor among those that may be served, by default the first that attached. It begins at the cursor's floor
    with a new cursor epoch.

    A shard that is barred is delivered only to a consumer that has *followed*: it took all ancestors to their ends,
    under the number of seeks that this shard's cursor has applied.

    is_released   the active consumer gets nothing more, and detaches when it is done with what it has
    """

    def __init__(self, cursor: CursorView, choose: Callable[[Sequence[int]], int] = lambda consumers: consumers[0]):
        super().__init__(cursor)
        self.active: int | None = None
        self.is_released = False
        self._choose = choose
        self._followed: dict[int, int] = {}
        self._changes: list[tuple[int, bool]] = []
        """Consumers that became active, or no longer are, and are not notified yet."""

    def attach(self, consumer: int, held: Iterable[tuple[int, int]] = (), followed: int | None = None) -> None:
        """`held`: offsets delivered to this consumer before; they are not delivered to it again.

        `followed`: the number of seeks under which it took all ancestors to their ends; None: it did not.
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
        if consumer == self.active:
            self._elect()

    def appoint(self, consumer: int) -> None:
        """Makes it the active one, if it may be served."""
        if consumer != self.active and self._may_serve(consumer):
            self._replace_active(consumer)

    def release(self) -> None:
        """The active consumer was asked to release the shard."""
        assert self.active is not None
        self.is_released = True

    def replace(self) -> None:
        """It did not do so in time. If no other consumer may be served, it still has to."""
        others = [consumer for consumer in self.consumers if consumer != self.active and self._may_serve(consumer)]
        if others:
            self._replace_active(self._choose(others))

    def bar(self, slots: int) -> None:
        """All slots or none: any of them holds back the whole shard."""
        super().bar(slots)
        self._elect()

    def acked(self, consumer: int | None, ranges: Sequence[tuple[int, int]]) -> None:
        """The cursor has acknowledged these."""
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
        elif active.paused:
            causes.append(Waiting(WaitReason.BUFFER_FULL, active.id))
        elif not active.credits.open:
            causes.append(Waiting(WaitReason.NO_CREDIT, active.id))
        elif self.reading is not None:
            causes.append(Waiting(WaitReason.READING))
        return causes

    def _may_serve(self, consumer: int) -> bool:
        return not self.is_blocked or self._followed.get(consumer) == self.cursor.seeks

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
        while bytes_max > 0 and active.credits.open and not active.paused:
            batch = self._batch_at_position(end_offset)
            if batch is None:
                return
            bits = self._unseen(batch)
            if active.pending:
                bits &= ~active.pending.window(batch.first_offset, batch.count)
            self.position = batch.end_offset
            self.batches.discard(batch)
            if bits:
                effects.append(self._deliver(active, batch, bits, ()))
                bytes_max -= len(batch.data)

    def _notify_changes(self, effects: list[Effect]) -> None:
        changes, self._changes = self._changes, []
        for consumer, is_active in changes:
            if consumer in self.consumers:
                effects.append(Activated(consumer, self.next_offset()) if is_active else Deactivated(consumer))
