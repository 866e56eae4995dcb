"""A timeout that many futures share, with one timer for all of them."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import ref

T = TypeVar("T")


class Deadlines:
    """Completes each watched future with a fallback result if it is still pending after `timeout_s` seconds.

    All futures have the same timeout, so the oldest future is always the next to expire.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        # The references are weak, so that the timer does not keep completed futures alive. Each may hold a megabyte of
        # entries.
        self._waiting: deque[tuple[float, ref[asyncio.Future[Any]], Callable[[], object]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, future: asyncio.Future[T], late: Callable[[], T]) -> asyncio.Future[T]:
        """Completes the future with the result of `late` if it times out. Returns the same future."""
        loop = asyncio.get_running_loop()
        self._drop_done()
        self._waiting.append((loop.time() + self._timeout_s, ref(future), late))
        if self._timer is None:
            self._timer = loop.call_at(self._waiting[0][0], self._expire)
        return future

    def close(self) -> None:
        """Immediately completes every pending future with its fallback result."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._waiting:
            self._finish_oldest()

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._timer = None
        while self._waiting and self._waiting[0][0] <= now:
            self._finish_oldest()
        self._drop_done()
        if self._waiting:
            self._timer = loop.call_at(self._waiting[0][0], self._expire)

    def _finish_oldest(self) -> None:
        _, reference, late = self._waiting.popleft()
        future = reference()
        if future is not None and not future.done():
            future.set_result(late())

    def _drop_done(self) -> None:
        while self._waiting:
            future = self._waiting[0][1]()
            if future is not None and not future.done():
                return
            self._waiting.popleft()
