"""A queue subscription at a shard whose messages come again unless the user finishes them in time.

Only the client keeps these times. So they go on through hand-offs and reconnects, and cost the broker nothing. If the
consumer is lost, its messages come again in any case.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.ack_deadlines import AckDeadlines
from magnetar.client._fetcher.progress import Void
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher, nothing_to_do
from magnetar.client.message import MessageBatch

LATE_MAX = 10_000
"""Messages whose time was over and that can still be acknowledged here."""

log = logging.getLogger("magnetar.client")


class AckTimeoutFetcher(SubscriptionFetcher):
    """See the module's docstring."""

    def __init__(self, *arguments: Any, ack_timeout_s: float, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._timeout_s = ack_timeout_s
        self._deadlines: AckDeadlines[tuple[MessageBatch, int]] = AckDeadlines(ack_timeout_s)
        self._late: dict[int, int] = {}
        """Messages that were given back when their time was over, by offset: the count of the last such attempt. They
        may be here again, while the user still works on that attempt."""
        self._check_timer: asyncio.TimerHandle | None = None

    # --- what the user does ---

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        super().took(batch, start, stop)
        now_s = self._loop.time()
        for index in range(start, stop):
            if self._is_late(batch, index):
                # An owner that does not store counts has started over.
                del self._late[batch.offsets[index]]
            self._deadlines.begin(batch.offsets[index], (batch, index), now_s)
        self._check_later()

    def untook(self, batch: MessageBatch) -> None:
        super().untook(batch)
        for offset in batch.offsets:
            self._deadlines.end(offset)

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        offset = batch.offsets[index]
        if self._is_late(batch, index):
            # It was given back, and is acknowledged all the same: that ends it wherever it is.
            del self._late[offset]
            self._deadlines.end(offset)
            self._queue.release_any(batch, index)
            return self.acknowledge_aside(batch, index)
        self._end_time(batch, index)
        return super().ack(batch, index)

    def ack_batch(self, batch: MessageBatch) -> Completion:
        late = [
            self.ack(batch, index) for index in range(len(batch) if self._late else 0) if self._is_late(batch, index)
        ]
        for index in range(len(batch)):
            self._end_time(batch, index)
        rest = super().ack_batch(batch)
        return late[-1] if late and rest.ended else rest

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        # The next attempt goes on, also if it is here.
        return nothing_to_do() if self._is_late(batch, index) else super().nack(batch, index, delay_s, reason)

    def set_aside_one(self, batch: MessageBatch, index: int, delay_s: float) -> tuple[Completion, bool]:
        if self._is_late(batch, index):
            # It was given back, and its user gives it up: its copy is stored and ends it all the same.
            del self._late[batch.offsets[index]]
            return nothing_to_do(), True
        return super().set_aside_one(batch, index, delay_s)

    def _is_late(self, batch: MessageBatch, index: int) -> bool:
        """The time of this attempt was over, so the message was given back."""
        count = self._late.get(batch.offsets[index], -1) if self._late else -1
        return count >= 0 and batch.redelivery_count(index) <= count and batch.generation == self.generation

    def extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        """Also from another thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._change, batch.offsets[index], seconds)

    def pause(self, batch: MessageBatch, index: int) -> None:
        self._change(batch.offsets[index], inf)

    def restart(self, batch: MessageBatch, index: int) -> None:
        self._change(batch.offsets[index], self._timeout_s)

    def _change(self, offset: int, seconds: float) -> None:
        self._deadlines.change(offset, self._loop.time() + seconds)
        self._check_later()

    def _end_time(self, batch: MessageBatch, index: int) -> None:
        """Ends the time of this attempt only: if it was given back, the next one may be here."""
        if self._is_held(batch, index):
            self._deadlines.end(batch.offsets[index])

    def _is_held(self, batch: MessageBatch, index: int) -> bool:
        """This attempt is here, and neither acknowledged nor given back."""
        if batch.hold is None or batch.generation != self.generation:
            return False
        return batch.hold.has(batch.indices[index], batch.redelivery_count(index))

    def _return_released(
        self, offsets: Sequence[int], slots: Mapping[int, int], delay_s: float, *, counted: bool
    ) -> Completion:
        for offset in offsets:
            self._deadlines.end(offset)
        return super()._return_released(offsets, slots, delay_s, counted=counted)

    def _forget(self, void: Void) -> None:
        super()._forget(void)
        if void is Void.ALL:
            self._deadlines.clear()
            self._late.clear()

    # --- time ---

    def _check_later(self) -> None:
        next_s = self._deadlines.next_s
        if self._check_timer is not None:
            if self._check_timer.when() <= next_s:
                return
            self._check_timer.cancel()
        self._check_timer = None if next_s == inf else self._loop.call_at(next_s, self._check)

    def _check(self) -> None:
        self._check_timer = None
        for batch, index in self._deadlines.take_due(self._loop.time()):
            if self._is_held(batch, index):
                self._release_late(batch, index)
        self._check_later()

    def _release_late(self, batch: MessageBatch, index: int) -> None:
        offset = batch.offsets[index]
        log.warning(
            "a message was not acknowledged in time, and is given back: topic=`%s` subscription=`%s` message=`%s:%s` "
            "redelivery_count=`%d`",
            self.topic, self._consumer.subscription, self.shard_id, offset, batch.redelivery_count(index),
        )  # fmt: skip
        self.nack(batch, index, reason="it was not acknowledged in time")
        if len(self._late) >= LATE_MAX:
            del self._late[next(iter(self._late))]
        self._late[offset] = batch.redelivery_count(index)
        self._consumer.overdue(self.shard_id, offset)

    def abandon(self) -> None:
        super().abandon()
        if self._check_timer is not None:
            self._check_timer.cancel()
        self._deadlines.clear()
