"""Processes the elements of a large request in slices, so that other clients are served in between."""

import asyncio
from collections.abc import AsyncIterator, Iterable

SLICE = 20
"""The number of elements that are processed before yielding to the event loop."""


async def in_slices[T](elements: Iterable[T], size: int = SLICE) -> AsyncIterator[T]:
    for number, element in enumerate(elements, start=1):
        yield element
        if number % size == 0:
            await asyncio.sleep(0)
