"""Limits the requests that wait for messages, and ends them when the gateway stops."""

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

from magnetar.gateway.core.errors import Overloaded, Stopping
from magnetar.gateway.settings import Limits

T = TypeVar("T")


class Waits:
    """The running requests of one kind. `what` and `remedy` are parts of the error at the limit."""

    def __init__(self, limit: int, what: str, remedy: str) -> None:
        self.limit = limit
        self._refusal = f"the gateway has too many {what}: try again, {remedy}, or add gateways (limit=`{limit}`)"
        self._running: set[asyncio.Task[Any]] = set()
        self.is_stopped = False

    def __len__(self) -> int:
        return len(self._running)

    def stop(self) -> None:
        self.is_stopped = True
        for task in self._running:
            task.cancel()

    async def run(self, work: Coroutine[Any, Any, T], ended: asyncio.Future[Exception] | None = None) -> T:
        """Returns the result of `work`. If `ended` is done first, cancels `work` and raises the result of `ended`.

        Raises:
            Overloaded: Too many such requests are running.
            Stopping: The gateway is shutting down.
        """
        if self.is_stopped or len(self._running) >= self.limit:
            work.close()
            raise Stopping() if self.is_stopped else Overloaded(self._refusal)
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        awaited: list[asyncio.Future[Any]] = [task] if ended is None else [task, ended]
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if task.cancel():
                await asyncio.gather(task, return_exceptions=True)
        if task.cancelled():
            raise ended.result() if ended is not None and ended.done() else Stopping()
        return task.result()


def pulls_max(limits: Limits) -> int:
    """Returns the limit on pulls. It leaves half of the open files to others, such as a standalone server's storage."""
    if sys.platform == "win32":
        return limits.pulls
    import resource

    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return (
        limits.pulls if files_max == resource.RLIM_INFINITY else min(limits.pulls, max(limits.streams, files_max // 2))
    )
