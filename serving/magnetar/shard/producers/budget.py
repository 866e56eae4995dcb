"""A limit on the bytes of batches that have been accepted but not yet stored."""

import asyncio
from collections import deque
from collections.abc import Callable


class ByteBudget:
    """Limits bytes that are accepted but not yet stored.

    `take` never waits, because the data is already in memory; await `capacity` before reading more data.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._used_bytes = 0
        self._holders = 0
        self._released_bytes = 0
        self._callbacks: deque[tuple[int, Callable[[], None]]] | None = None
        self._capacity = asyncio.Event()
        self._capacity.set()
        self.on_release: Callable[[], None] | None = None

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    @property
    def exhausted(self) -> bool:
        return self._used_bytes >= self.limit_bytes

    def take(self, size_bytes: int) -> None:
        self._used_bytes += size_bytes
        if self._used_bytes >= self.limit_bytes:
            self._capacity.clear()

    def release(self, size_bytes: int) -> None:
        self._used_bytes -= size_bytes
        if self._used_bytes < self.limit_bytes:
            self._capacity.set()
        if self._callbacks:
            self._released_bytes += size_bytes
            while self._callbacks and self._callbacks[0][0] <= self._released_bytes:
                self._callbacks.popleft()[1]()
        if self.on_release is not None:
            self.on_release()

    def when_released(self, callback: Callable[[], None]) -> None:
        """Calls `callback` when the bytes released after this call add up to the current `used_bytes`."""
        if not self._used_bytes:
            callback()
            return
        if self._callbacks is None:
            self._callbacks = deque()
        self._callbacks.append((self._released_bytes + self._used_bytes, callback))

    def join(self) -> None:
        """Registers another holder that shares this budget."""
        self._holders += 1

    def leave(self) -> None:
        self._holders -= 1

    def share(self, least_bytes: int, most_bytes: int) -> int:
        """The bytes that each holder may use, so that all holders together stay within the limit."""
        return min(max(self.limit_bytes // max(self._holders, 1), least_bytes), most_bytes)

    async def capacity(self) -> None:
        """Waits until less than the limit is in use."""
        await self._capacity.wait()
