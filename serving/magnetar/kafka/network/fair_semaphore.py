"""Turns at something that few may do at once, shared by clients that may want many.

1. A client has at most as many turns at once as it leaves free for others.
2. Waiting clients get a turn one after another, however many each of them waits for. So a client waits for at most one
   turn of each other one.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class FairSemaphore:
    """See the module. `turns_max`: at once."""

    def __init__(self, turns_max: int) -> None:
        self._free = turns_max
        self._held: Counter[str] = Counter()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        """Waiting requests by client, the next one first."""

    @asynccontextmanager
    async def turn(self, client: str) -> AsyncIterator[None]:
        """Waits for a turn, which lasts as long as the context."""
        begins = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(client, deque()).append(begins)
        self._give()
        try:
            await begins
            yield
        finally:
            if begins.cancelled():
                self._forget(client, begins)
            else:
                self._free += 1
                self._held[client] -= 1
                self._held += Counter()  # Without those that have none.
                self._give()

    def _give(self) -> None:
        while (client := self._next()) is not None:
            waiting = self._waiting.pop(client)
            begins = waiting.popleft()
            if waiting:
                self._waiting[client] = waiting  # Behind the others.
            if not begins.cancelled():  # Else it has left, and its task did not run since.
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
