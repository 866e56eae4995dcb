"""Pauses, throttles and finishes a Kafka connection on behalf of the request handlers."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from magnetar.kafka.network.request_queue import RequestQueue
from magnetar.kafka.protocol.apis import Flow


class ConnectionFlow(Flow):
    """The flow control of one connection. `on_resumed` is called when a throttle ends.

    Attributes:
        delays_responses: Whether responses have to wait for the end of the throttle.
        finish_reason: Why the connection is being finished, or "" if it is not.
    """

    def __init__(self, request_queue: RequestQueue, on_resumed: Callable[[], None]) -> None:
        self.delays_responses = False
        self.finish_reason = ""
        self._request_queue = request_queue
        self._on_resumed = on_resumed
        self._throttle: asyncio.TimerHandle | None = None
        self._until_s = 0.0

    @property
    def is_throttled(self) -> bool:
        return self._throttle is not None

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._request_queue.pause()
        try:
            yield
        finally:
            self._request_queue.resume()

    def throttle(self, delay_s: float, *, delays_responses: bool = False) -> None:
        if delay_s <= 0:
            return
        loop = asyncio.get_running_loop()
        if self._throttle is None:
            self._request_queue.pause()
        else:
            self._throttle.cancel()
        self._until_s = max(self._until_s, loop.time() + delay_s)
        self._throttle = loop.call_at(self._until_s, self.end_throttle)
        self.delays_responses |= delays_responses

    def end_throttle(self) -> None:
        """Ends the throttle, if there is one."""
        if self._throttle is not None:
            self._throttle.cancel()
            self._throttle, self._until_s, self.delays_responses = None, 0.0, False
            self._request_queue.resume()
            self._on_resumed()

    def finish(self, why: str) -> None:
        self.finish_reason = why
        self._request_queue.close()
