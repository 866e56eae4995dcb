"""Merges the calls with which the handlers of one consumer pause its subscription.

When a service is down, all handlers pause at about the same time, and each pause needs a request for every topic. One
*round* of such requests therefore runs at a time. The calls that it does not cover share the next round.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from magnetar.client._core.completion import Completion
from magnetar.client.errors import ClientClosed, MagnetarError

MARGIN_S = 0.05
"""A round pauses this much longer than it was asked to, so that it covers the calls that follow at once."""

STOP_S = 5.0
"""How long closing the consumer waits for a pause that nobody has awaited."""

log = logging.getLogger("magnetar.client")


class _Round(Completion):
    __slots__ = ("until",)

    def __init__(self) -> None:
        super().__init__()
        self.until = 0.0


class PauseRequests:
    """The pauses of one consumer. All times are those of the event loop.

    Args:
        send: Pauses the subscription in all topics until the given time. Raises MagnetarError.

    Attributes:
        until: The latest end of a pause that the consumer has requested.
        asked_at: The time of the latest request.
    """

    def __init__(self, send: Callable[[float], Awaitable[None]]) -> None:
        self.until = self.asked_at = 0.0
        self._send = send
        self._current: _Round | None = None
        self._next: _Round | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_sending(self) -> bool:
        return self._task is not None and not self._task.done()

    def pause(self, seconds: float) -> Completion:
        """Returns a completion that ends when the subscription is paused for at least this time from now."""
        self.asked_at = asyncio.get_running_loop().time()
        until = self.asked_at + seconds
        self.until = max(self.until, until)
        if self._current is not None and until <= self._current.until:
            return self._current
        waiting = self._next = self._next or _Round()
        waiting.until = max(waiting.until, until + MARGIN_S)
        if not self.is_sending:
            self._task = asyncio.create_task(self._run(), name="pause subscription")
        return waiting

    async def _run(self) -> None:
        while (current := self._next) is not None:
            self._current, self._next = current, None
            try:
                await self._send(current.until)
            except MagnetarError as error:
                if not current.listened:
                    log.error("the subscription could not be paused: %s", error)
                current.end(error)
            self._current = None
            current.end()

    async def stop(self) -> None:
        if self._task is None or self._task.done():
            return
        try:
            await asyncio.wait([self._task], timeout=STOP_S)
        finally:
            self._task.cancel()
            for unfinished in filter(None, (self._current, self._next)):
                unfinished.end(ClientClosed("the consumer was closed before its pause was confirmed"))
