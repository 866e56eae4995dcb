"""Limits that the parts of the admin service share."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

from magnetar.node.rpc import invalid_argument

PAGE_MAX = 1_000
"""Maximum number of names or ledgers in one response."""
SHARDS_AT_ONCE = 16

T = TypeVar("T")


def page_size(limit: int) -> int:
    """Returns the page size for a requested limit, where 0 means PAGE_MAX. Raises RpcError(INVALID_ARGUMENT)."""
    if limit > PAGE_MAX:
        raise invalid_argument(f"a page has at most {PAGE_MAX} items: request several pages (limit=`{limit}`)")
    return limit or PAGE_MAX


async def for_each_shard(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs the coroutines, SHARDS_AT_ONCE at a time, and returns their results in order."""
    slots = asyncio.Semaphore(SHARDS_AT_ONCE)

    async def bounded(one: Coroutine[Any, Any, T]) -> T:
        async with slots:
            return await one

    def begin(one: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(bounded(one))
        # If the caller is cancelled, coroutines that have not started never run and must be closed.
        task.add_done_callback(lambda _: one.close())
        return task

    return await asyncio.gather(*map(begin, work))
