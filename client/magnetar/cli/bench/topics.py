"""Topics for one measurement, and producers for them."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from magnetar.cli.framework.output import note

if TYPE_CHECKING:
    from magnetar.client import Client, Producer

OPENED_AT_ONCE = 64
TOPICS_MAX = 10_000
PROGRESS_S = 3.0


@asynccontextmanager
async def new_topics(client: Client, count: int = 1, *, deletes: bool = True) -> AsyncIterator[list[str]]:
    """Creates topics for the measurement. With `deletes`, deletes them afterwards, even if the command is stopped."""
    from magnetar.client import MagnetarError

    mark = f"{random.getrandbits(32):08x}"
    names: list[str] = []

    async def create(number: int) -> None:
        names.append(f"bench-{mark}-{number}")
        await client.admin.topics.create(names[-1])

    async def delete(name: str) -> None:
        with suppress(MagnetarError):
            await client.admin.topics.delete(name)

    try:
        await in_groups(range(count), create, "creating topics")
        yield names
    finally:
        if deletes:
            await in_groups(names, delete, "deleting topics")


@asynccontextmanager
async def new_producers(client: Client, topics: Sequence[str], **options: Any) -> AsyncIterator[list[Producer]]:
    """Opens a producer for each topic, and closes them afterwards."""
    async with AsyncExitStack() as stack:
        producers = await in_groups(
            topics, lambda topic: stack.enter_async_context(client.producer(topic, **options)), "opening producers"
        )
        yield producers
        await in_groups(producers, lambda producer: producer.close(), "closing producers")


async def in_groups[ItemT, T](
    items: Sequence[ItemT], call: Callable[[ItemT], Awaitable[T]], label: str = ""
) -> list[T]:
    """Returns the results of the calls in order, with at most OPENED_AT_ONCE calls in flight.

    The first error cancels the other calls. If the calls take long, their progress is shown under `label`.
    """
    results: dict[int, T] = {}
    remaining = enumerate(items)

    async def work() -> None:
        for number, item in remaining:
            results[number] = await call(item)

    workers = [asyncio.create_task(work()) for _ in range(min(OPENED_AT_ONCE, len(items)))]
    try:
        running = set(workers)
        while running:
            done, running = await asyncio.wait(running, timeout=PROGRESS_S, return_when=asyncio.FIRST_EXCEPTION)
            for worker in done:
                worker.result()
            if running and label:
                note(f"{label}: {len(results):,} of {len(items):,}")
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
    return [results[number] for number in range(len(items))]


async def copies_of(client: Client, topic: str) -> int:
    """Returns how many bookies store each message."""
    segments = [segment for shard in (await client.admin.topics.describe(topic)).shards for segment in shard.segments]
    return (await client.admin.ledgers.describe(segments[-1].ledger)).write_quorum if segments else 1
