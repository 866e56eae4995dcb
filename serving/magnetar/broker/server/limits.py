"""Limits that the parts of the admin service share."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

from magnetar.node.rpc import invalid_argument

PAGE_MAX = 1_000
"""Names or ledgers of one answer."""
SHARDS_AT_ONCE = 16

T = TypeVar("T")


def page_size(limit: int) -> int:
    """What a request with this limit gets; 0 = PAGE_MAX. Raises Refused(INVALID_ARGUMENT)."""
    if limit > PAGE_MAX:
        raise invalid_argument(f"a page has at most {PAGE_MAX} items: request several pages limit=`{limit}`")
    return limit or PAGE_MAX


async def for_each_shard(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """The results in order. SHARDS_AT_ONCE are computed at a time."""
    slots = asyncio.Semaphore(SHARDS_AT_ONCE)

    async def bounded(one: Coroutine[Any, Any, T]) -> T:
        async with slots:
            return await one

    def begin(one: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(bounded(one))
        # If the caller goes away, the work that has not had its turn never runs.
        task.add_done_callback(lambda _: one.close())
        return task

    return await asyncio.gather(*map(begin, work))
