"""The elements of a long request in slices: other clients are served between them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

SLICE = 20
"""Elements, after which others run."""
AT_ONCE = 16

T = TypeVar("T")
R = TypeVar("R")


async def in_slices(elements: Iterable[T], size: int = SLICE) -> AsyncIterator[T]:
    for number, element in enumerate(elements, start=1):
        yield element
        if number % size == 0:
            await asyncio.sleep(0)


async def responses_for(elements: Sequence[T], response: Callable[[T], Awaitable[R]]) -> list[R]:
    """In their order. AT_ONCE are computed at a time, and others run after each: a task for each would be many."""
    found: dict[int, R] = {}
    waiting = iter(enumerate(elements))

    async def work() -> None:
        for number, element in waiting:
            found[number] = await response(element)
            await asyncio.sleep(0)

    if len(elements) == 1:
        return [await response(elements[0])]
    await asyncio.gather(*(work() for _ in range(min(AT_ONCE, len(elements)))))
    return [found[number] for number in range(len(elements))]
