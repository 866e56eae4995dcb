"""How a task that sends frames or commits them waits for its next work."""

from __future__ import annotations

import asyncio


class Wakeup:
    """One task at a time waits here until another one notifies it. Create it in its event loop.

    A notification without a waiter is not remembered: check the condition, and wait without an `await` in between.
    It takes a third of the calls of an `asyncio.Event`, and one message wakes a dozen tasks on its way.
    """

    __slots__ = ("_create_future", "_waiter")

    def __init__(self) -> None:
        self._create_future = asyncio.get_running_loop().create_future
        self._waiter: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        """Completes at the next `notify`. It may be cancelled."""
        assert self._waiter is None or self._waiter.done(), "only one task can wait"
        self._waiter = waiter = self._create_future()
        return waiter

    def notify(self) -> None:
        waiter = self._waiter
        if waiter is not None:
            self._waiter = None
            if not waiter.done():
                waiter.set_result(None)
