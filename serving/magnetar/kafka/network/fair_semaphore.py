"""A semaphore that shares a few permits fairly among clients that may each want many.

1. A client gets another permit only while it holds fewer permits than remain free.
2. Waiting clients get permits in round-robin order, regardless of how many each is waiting for. While a client waits,
   each other client therefore gets at most one permit.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class FairSemaphore:
    """Grants at most `permits_max` permits at a time, following the module's fairness rules."""

    def __init__(self, permits_max: int) -> None:
        self._free = permits_max
        self._held: Counter[str] = Counter()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        """The waiting requests by client, in the order in which the clients will be served."""

    @asynccontextmanager
    async def permit(self, client: str) -> AsyncIterator[None]:
        """Waits for a permit and holds it until the context exits."""
        begins = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(client, deque()).append(begins)
        self._grant()
        try:
            await begins
            yield
        finally:
            if begins.cancelled():
                self._forget(client, begins)
            else:
                self._free += 1
                self._held[client] -= 1
                self._held += Counter()  # Drops the clients that hold no permit.
                self._grant()

    def _grant(self) -> None:
        while (client := self._next()) is not None:
            waiting = self._waiting.pop(client)
            begins = waiting.popleft()
            if waiting:
                self._waiting[client] = waiting  # Moves the client to the back of the queue.
            if not begins.cancelled():  # A cancelled waiter stays in the queue until its own task runs again.
                begins.set_result(None)
                self._free -= 1
                self._held[client] += 1

    def _next(self) -> str | None:
        return next((client for client in self._waiting if self._held[client] < self._free), None)

    def _forget(self, client: str, begins: asyncio.Future[None]) -> None:
        waiting = self._waiting.get(client)
        if waiting is not None and begins in waiting:
            waiting.remove(begins)
            if not waiting:
                del self._waiting[client]
