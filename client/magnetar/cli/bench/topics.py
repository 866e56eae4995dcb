"""Topics for one measurement, and producers for them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from magnetar.client import Client, Producer

OPENED_AT_ONCE = 64
TOPICS_MAX = 10_000

T = TypeVar("T")
ItemT = TypeVar("ItemT")


@asynccontextmanager
async def new_topics(client: Client, count: int = 1) -> AsyncIterator[list[str]]:
    """Creates topics for the measurement and deletes them afterwards."""
    mark = f"{random.getrandbits(32):08x}"
    names = [f"bench-{mark}-{number}" for number in range(count)]
    try:
        await in_groups(names, client.admin.topics.create)
        yield names
    finally:
        await in_groups(names, client.admin.topics.delete, return_exceptions=True)


@asynccontextmanager
async def new_producers(client: Client, topics: Sequence[str], **options: Any) -> AsyncIterator[list[Producer]]:
    async with AsyncExitStack() as stack:
        yield await in_groups(topics, lambda topic: stack.enter_async_context(client.producer(topic, **options)))


async def in_groups(
    items: Iterable[ItemT], call: Callable[[ItemT], Awaitable[T]], *, return_exceptions: bool = False
) -> list[T]:
    """Returns the results of the calls in order, with at most OPENED_AT_ONCE calls in flight."""
    capacity = asyncio.Semaphore(OPENED_AT_ONCE)

    async def one(item: ItemT) -> T:
        async with capacity:
            return await call(item)

    return await asyncio.gather(*map(one, items), return_exceptions=return_exceptions)  # type: ignore[return-value]


async def copies_of(client: Client, topic: str) -> int:
    """Returns how many bookies store each message."""
    segments = [segment for shard in (await client.admin.topics.describe(topic)).shards for segment in shard.segments]
    return (await client.admin.ledgers.describe(segments[-1].ledger)).write_quorum if segments else 1
