"""Processes the elements of a large request in slices, so that other clients are served in between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

SLICE = 20
"""The number of elements that are processed before yielding to the event loop."""
AT_ONCE = 16

T = TypeVar("T")
R = TypeVar("R")


async def in_slices(elements: Iterable[T], size: int = SLICE) -> AsyncIterator[T]:
    for number, element in enumerate(elements, start=1):
        yield element
        if number % size == 0:
            await asyncio.sleep(0)


async def responses_for(elements: Sequence[T], response: Callable[[T], Awaitable[R]]) -> list[R]:
    """Returns the response for each element, in order.

    Computes AT_ONCE responses concurrently, because one task per element would be too many tasks, and yields to the
    event loop after each response.
    """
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
