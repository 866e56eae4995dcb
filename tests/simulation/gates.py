"""Stops the callers of a coroutine method, as a slow network or a paused process could."""

import asyncio
from collections.abc import Callable
from typing import Any


class Gate:
    """Holds the calls of a method, in all processes, until `open` is called.

    Args:
        after: Whether a call waits after the method has returned, instead of before it begins.
        only: Gets the positional arguments of a call, and returns whether the call waits.
    """

    def __init__(
        self, owner: type, method: str, *, after: bool = False, only: Callable[..., object] = lambda *_: True
    ) -> None:
        self._reached, self._opened = asyncio.Event(), asyncio.Event()
        self._owner, self._method = owner, method
        self._original = original = getattr(owner, method)

        async def held(*arguments: Any, **options: Any) -> Any:
            if not after and only(*arguments):
                await self._wait()
            result = await original(*arguments, **options)
            if after and only(*arguments):
                await self._wait()
            return result

        setattr(owner, method, held)

    async def _wait(self) -> None:
        self._reached.set()
        await self._opened.wait()

    async def reached(self) -> None:
        """Returns when a call waits."""
        await self._reached.wait()

    def let_others_pass(self) -> None:
        setattr(self._owner, self._method, self._original)

    def open(self) -> None:
        self.let_others_pass()
        self._opened.set()
