"""Has a stream processing engine copy a topic while both the engine and the server are repeatedly killed."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from magnetar.client import EARLIEST, LATEST, connect
from testing.killed_standalone import KilledStandalone
from testing.programs import run

ENGINE_S = 800.0
"""Two starts, and all between them."""

ROWS = 100
"""Published between two faults."""

TURNS = 5
NUMBERS = range(TURNS * ROWS)
"""In the column `number` of the rows."""


async def copy_through_kills(
    server: KilledStandalone,
    topic: str,
    command: Iterable[object],
    copied: Callable[[], Awaitable[list[int]]],
    **environment: str,
) -> list[int]:
    """`command` starts the engine, `copied` returns the numbers that it has put out. Returns the last of these."""

    def start() -> asyncio.Task[str]:
        return asyncio.create_task(run(*command, timeout_s=ENGINE_S, **environment))

    async def kill() -> None:
        engine.cancel()
        await asyncio.wait([engine])

    async def publish(turn: int) -> None:
        rows = [b'{"number": %d}' % number for number in NUMBERS[turn * ROWS : (turn + 1) * ROWS]]
        async with connect(server.address) as client, client.producer(topic) as producer:
            await producer.send_many(rows)

    async def wait_for(turn: int) -> None:
        while not set(NUMBERS[turn * ROWS : (turn + 1) * ROWS]) <= set(await copied()):
            assert not engine.done(), engine.exception()
            await asyncio.sleep(0.2)

    async with connect(server.address) as client:
        await client.admin.topics.create(topic, partitions=2)
    await publish(0)
    engine = start()
    await wait_for(0)
    await publish(1)
    await server.crash()
    await publish(2)
    await wait_for(2)
    await publish(3)
    await kill()
    await server.crash()
    await publish(4)
    engine = start()
    await wait_for(4)
    await wait_for(3)
    await kill()
    return await copied()


async def payloads(server: KilledStandalone, topic: str) -> list[bytes]:
    """All that is in a topic; nothing if it is not there."""
    async with connect(server.address) as client:
        if f"public/default/{topic}" not in await client.admin.topics.list():
            return []
        async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
            return [message.payload async for message in reader]
