"""Releases queue messages that wait too long in a consumer's buffer, so that other consumers can take them.

A consumer buffers as many messages as it handles in a second. If it slows down, these messages would wait while other
consumers are idle. All buffered messages are therefore released, which does not count as a delivery attempt:

- Within a second, if the application has become too slow for a large buffer, or if no handler of a worker is free.
- Otherwise once a message has waited for RETURNED_AFTER_S.

The consumer then stops prefetching and requests messages only when the application waits for one, so that messages do
not circulate between busy consumers.

A key-ordered consumer also releases the later messages of the same keys that were in flight (see `nacks.py`).
"""

import asyncio
from collections.abc import Callable

from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client.message import MessageBatch

RETURNED_AFTER_S = 5.0

PACE_CHECKS = 12
"""How often the application's pace is measured within RETURNED_AFTER_S. A slowdown shows within two intervals."""

INTERVALS_MAX = 5
"""The application is too slow if it would need more than this many intervals for the messages that are waiting."""


class BufferWatch:
    """Releases a consumer's buffered messages when the first of them has waited too long.

    Args:
        release: Releases all buffered messages. It does nothing if a broker cannot be asked to stop delivering, because
            that broker would deliver the messages again at once.
        smallest_buffer: Returns how many messages the consumer buffers even if it is slow.
    """

    def __init__(
        self, receive_queue: ReceiveQueue, release: Callable[[], None], smallest_buffer: Callable[[], int]
    ) -> None:
        self.is_on_demand = False
        self._receive_queue = receive_queue
        self._release = release
        self._smallest_buffer = smallest_buffer
        self._timer: asyncio.TimerHandle | None = None
        self._pace_timer: asyncio.TimerHandle | None = None
        self._arrived = 0
        """The number of messages that have arrived during the current interval."""

    def arrived(self, batch: MessageBatch) -> None:
        loop = asyncio.get_running_loop()
        if batch.hold is not None:
            batch.hold.arrived_s = loop.time()
        if self._timer is None:
            self._timer = loop.call_later(RETURNED_AFTER_S, self._check)
        self._arrived += len(batch)
        if self._pace_timer is None:
            self._begin_interval(0)

    def stop(self) -> None:
        for timer in filter(None, (self._timer, self._pace_timer)):
            timer.cancel()
        self._timer = self._pace_timer = None

    def _begin_interval(self, buffered: int) -> None:
        loop = asyncio.get_running_loop()
        self._pace_timer = loop.call_later(RETURNED_AFTER_S / PACE_CHECKS, self._check_pace, buffered)

    def _check_pace(self, buffered_before: int) -> None:
        buffered = self._receive_queue.count()
        taken, self._arrived, self._pace_timer = buffered_before + self._arrived - buffered, 0, None
        if buffered_before - taken > max(self._smallest_buffer(), INTERVALS_MAX * taken):
            self.is_on_demand = True
            self._release()
        elif buffered:
            self._begin_interval(buffered)

    def _check(self) -> None:
        self._timer = None
        self._receive_queue.requeue()
        first = self._receive_queue.first
        if first is None or first.hold is None:
            return
        loop = asyncio.get_running_loop()
        left_s = first.hold.arrived_s + RETURNED_AFTER_S - loop.time()
        self.is_on_demand = left_s <= 0
        if self.is_on_demand:
            self._release()
        else:
            self._timer = loop.call_later(left_s, self._check)
