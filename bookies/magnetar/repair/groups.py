"""Runs many requests to the metadata store at once, so that the store's client sends them in a few batches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

GROUP_MAX = 128

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


async def in_groups(work: Callable[[ItemT], Awaitable[ResultT]], items: Sequence[ItemT]) -> list[ResultT]:
    """Returns the result of `work` for each item. The first error is raised once its group has ended."""
    results: list[ResultT] = []
    for start in range(0, len(items), GROUP_MAX):
        for result in await asyncio.gather(*map(work, items[start : start + GROUP_MAX]), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results
