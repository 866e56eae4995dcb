"""Releases queue messages that wait too long in a consumer's buffer, so that other consumers can take them.

A consumer buffers as many messages as it handles in a second. If it slows down, these messages would wait while other
consumers are idle. Once a message has waited for RETURNED_AFTER_S, all buffered messages are therefore released, which
does not count as a delivery attempt. The consumer then stops prefetching and requests messages only when the
application waits for one, so that messages do not circulate between busy consumers.

Key-ordered consumers never release their buffer in this way, because releasing messages could reorder them relative to
later messages of the same key that are still in flight.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client.message import MessageBatch

RETURNED_AFTER_S = 5.0


class BufferWatch:
    """Releases a consumer's buffered messages when the first of them has waited too long.

    Args:
        release: Releases all buffered messages. It does nothing if a broker cannot be asked to stop delivering, because
            that broker would deliver the messages again at once.
    """

    def __init__(self, receive_queue: ReceiveQueue, release: Callable[[], bool]) -> None:
        self.is_on_demand = False
        self._receive_queue = receive_queue
        self._release = release
        self._timer: asyncio.TimerHandle | None = None

    def arrived(self, batch: MessageBatch) -> None:
        loop = asyncio.get_running_loop()
        if batch.hold is not None:
            batch.hold.arrived_s = loop.time()
        if self._timer is None:
            self._timer = loop.call_later(RETURNED_AFTER_S, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        self._receive_queue.requeue()
        first = self._receive_queue.first
        if first is None or first.hold is None:
            return
        loop = asyncio.get_running_loop()
        left_s = first.hold.arrived_s + RETURNED_AFTER_S - loop.time()
        self.is_on_demand = left_s <= 0
        if not self.is_on_demand or not self._release():
            self.is_on_demand = False
            self._timer = loop.call_later(left_s if left_s > 0 else RETURNED_AFTER_S, self._check)
