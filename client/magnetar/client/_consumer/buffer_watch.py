"""Messages of a queue that wait too long in the buffer of a consumer go to others.

A consumer buffers as many messages as it handles in a second. If its work becomes slow, they would wait for it while
others are idle. So when one has waited for RETURNED_AFTER_S, all are given back, uncounted. Then the consumer stops
prefetching: it asks only when its user waits for a message. So they do not circulate between busy consumers.

With key order there is no such watch: messages of a key that are given back could pass later ones on their way here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client.message import Message, MessageBatch

RETURNED_AFTER_S = 5.0


class BufferWatch:
    """`release` returns everything that is buffered; it does nothing if brokers cannot be asked to stop.

    take_fetched   what a blocking consumer has fetched, and its user has not got
    """

    def __init__(
        self, receive_queue: ReceiveQueue, take_fetched: Callable[[], Iterable[Message]], release: Callable[[], bool]
    ) -> None:
        self.is_on_demand = False
        self._receive_queue = receive_queue
        self._take_fetched = take_fetched
        self._release = release
        self._timer: asyncio.TimerHandle | None = None

    def arrived(self, batch: MessageBatch) -> None:
        loop = asyncio.get_running_loop()
        if batch.hold is not None:
            batch.hold.arrived_s = loop.time()
        if self._timer is None:
            self._timer = loop.call_later(RETURNED_AFTER_S, self._look)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        self._timer = None
        self._receive_queue.take_back(self._take_fetched())
        first = self._receive_queue.first
        if first is None or first.hold is None:
            return
        loop = asyncio.get_running_loop()
        left_s = first.hold.arrived_s + RETURNED_AFTER_S - loop.time()
        self.is_on_demand = left_s <= 0
        if not self.is_on_demand or not self._release():
            self.is_on_demand = False
            self._timer = loop.call_later(left_s if left_s > 0 else RETURNED_AFTER_S, self._look)
