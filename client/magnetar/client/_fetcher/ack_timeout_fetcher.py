"""The fetcher for a queue subscription whose messages are redelivered unless the application finishes them in time.

Only the client tracks these timeouts, so they survive shard handoffs and reconnects and cost the broker nothing. If the
consumer disconnects, its messages are redelivered in any case.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from magnetar.client._core.completion import Completion
from magnetar.client._core.lifetime import BURST_S
from magnetar.client._fetcher.ack_deadlines import AckDeadlines
from magnetar.client._fetcher.progress import Void
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.subscription_fetcher import nothing_to_do
from magnetar.client.message import MessageBatch

LATE_MAX = 10_000
"""Maximum number of timed-out messages that this fetcher remembers, so that they can still be acknowledged."""

log = logging.getLogger("magnetar.client")


class AckTimeoutFetcher(QueueFetcher):
    """A queue fetcher that nacks each message that is not acknowledged within the ack timeout."""

    def __init__(self, *arguments: Any, ack_timeout_s: float, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._timeout_s = ack_timeout_s
        # The application receives a prefetched message up to BURST_S after the fetcher has started its timeout.
        self._deadlines: AckDeadlines[tuple[MessageBatch, int]] = AckDeadlines(ack_timeout_s + BURST_S)
        self._late: dict[int, int] = {}
        """The messages that were nacked on timeout: the redelivery count of the last timed-out attempt, by offset.

        The application may still be working on that attempt, even if the message has been redelivered to this consumer.
        """
        self._check_timer: asyncio.TimerHandle | None = None

    # --- calls from the application ---

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        super().took(batch, start, stop)
        now_s = self._loop.time()
        for index in range(start, stop):
            if self._is_late(batch, index):
                # This new delivery looks like the timed-out attempt, because a broker that does not store redelivery
                # counts has started counting from 0 again. Forget the old attempt.
                del self._late[batch.offsets[index]]
            self._deadlines.begin(batch.offsets[index], (batch, index), now_s)
        self._check_by(now_s + self._timeout_s + BURST_S)

    def untook(self, batch: MessageBatch) -> None:
        super().untook(batch)
        for offset in batch.offsets:
            self._deadlines.end(offset)

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        offset = batch.offsets[index]
        if self._is_late(batch, index):
            # The message was nacked on timeout. Acknowledging it anyway finishes it, whichever consumer holds it.
            del self._late[offset]
            self._deadlines.end(offset)
            acknowledged = self.acknowledge_aside(batch, index)
            self._progress.release_any(batch, index)
            return acknowledged
        self._end_time(batch, index)
        return super().ack(batch, index)

    def ack_batch(self, batch: MessageBatch) -> Completion:
        late = [
            self.ack(batch, index)
            for index in range(len(batch) if self._late else 0)
            if self._is_late(batch, index) and batch.indices[index] not in (batch.returned or ())
        ]
        for index in range(len(batch)):
            self._end_time(batch, index)
        rest = super().ack_batch(batch)
        return late[-1] if late and rest.ended else rest

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        # Nacking a timed-out attempt does not affect the next attempt, even if this consumer holds it.
        return nothing_to_do() if self._is_late(batch, index) else super().nack(batch, index, delay_s, reason)

    def set_aside_one(self, batch: MessageBatch, index: int, delay_s: float) -> tuple[Completion, bool]:
        if self._is_late(batch, index):
            # The message was already nacked on timeout, and the application now gives up on it. Report it as held, so
            # that its dead-letter copy is stored and the message is then acknowledged.
            del self._late[batch.offsets[index]]
            return nothing_to_do(), batch.offsets[index] not in self._skipped
        return super().set_aside_one(batch, index, delay_s)

    def _is_late(self, batch: MessageBatch, index: int) -> bool:
        """Returns whether this delivery attempt timed out, so that the message was nacked."""
        count = self._late.get(batch.offsets[index], -1) if self._late else -1
        return count >= 0 and batch.redelivery_count(index) <= count and batch.generation == self.generation

    def extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        """Moves the message's deadline to `seconds` from now. May be called from another thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._extend, batch, index, seconds)

    def _extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        self._core.run_posted_calls()  # A worker's restart of this timeout would otherwise undo the extension.
        if self.is_held(batch, index):  # Otherwise the deadline may belong to a later delivery of the message.
            self._change(batch.offsets[index], seconds)

    def pause(self, batch: MessageBatch, index: int) -> None:
        self._change(batch.offsets[index], inf)

    def pause_all(self, messages: Iterable[tuple[MessageBatch, int]]) -> None:
        for batch, index in messages:
            self._deadlines.change(batch.offsets[index], inf)

    def restart(self, batch: MessageBatch, index: int) -> None:
        self._change(batch.offsets[index], self._timeout_s)

    def _change(self, offset: int, seconds: float) -> None:
        self._deadlines.change(offset, until_s := self._loop.time() + seconds)
        self._check_by(until_s)

    def _end_time(self, batch: MessageBatch, index: int) -> None:
        """Removes the deadline only if this attempt is still held.

        After a nack, the deadline may belong to the next attempt.
        """
        if self.is_held(batch, index):
            self._deadlines.end(batch.offsets[index])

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

    # --- timers ---

    def _check_by(self, next_s: float) -> None:
        if self._check_timer is not None:
            if self._check_timer.when() <= next_s:
                return
            self._check_timer.cancel()
        self._check_timer = None if next_s == inf else self._loop.call_at(next_s, self._check)

    def _check(self) -> None:
        self._check_timer = None
        for batch, index in self._deadlines.take_due(self._loop.time()):
            if self.is_held(batch, index):
                self._release_late(batch, index)
        self._check_by(self._deadlines.next_s)

    def _release_late(self, batch: MessageBatch, index: int) -> None:
        offset = batch.offsets[index]
        log.warning(
            "a message was not acknowledged in time, and %s (topic=`%s` subscription=`%s` "
            "message=`%s:%s` redelivery_count=`%d`)",
            "it was skipped" if offset in self._skipped else "will be delivered again",
            self.topic, self._core.subscription, self.shard_id, offset, batch.redelivery_count(index),
        )  # fmt: skip
        self.nack(batch, index, reason="it was not acknowledged in time")
        if len(self._late) >= LATE_MAX:
            del self._late[next(iter(self._late))]
        self._late[offset] = batch.redelivery_count(index)
        self._core.overdue(self.shard_id, offset)

    def abandon(self) -> None:
        super().abandon()
        if self._check_timer is not None:
            self._check_timer.cancel()
        self._deadlines.clear()
