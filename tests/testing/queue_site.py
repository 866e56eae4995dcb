"""A broker and two gateways in the test's event loop, each of which can be restarted."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from magnetar.client import EARLIEST, LATEST, Client, Message, connect
from magnetar.gateway.runtime import serving
from magnetar.gateway.settings import Settings
from testing.broker_world import Cluster
from testing.gateway_world import PATIENCE_S, Caller, calling
from testing.ports import free_port

TOPIC = "jobs"
WORK = "work"


async def until(condition: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(PATIENCE_S):
        while not (result := await condition()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return result


class Site:
    """Has the topic TOPIC, which keeps all its messages."""

    def __init__(self, cluster: Cluster, stack: AsyncExitStack, address: str, client: Client) -> None:
        self.cluster, self.address, self.client = cluster, address, client
        self.subscriptions = client.admin.subscriptions
        self.gateways: list[Caller] = []
        self._stack = stack
        self._servers = AsyncExitStack()

    async def restart_gateways(self) -> None:
        """Stops the gateways while their callers are still connected, and starts two new ones."""
        await self._servers.aclose()
        both = [await self._servers.enter_async_context(serving(Settings(self.address, port=0))) for _ in range(2)]
        self.gateways = [await self._stack.enter_async_context(calling(addresses, TOPIC)) for addresses in both]

    async def restart_broker(self, *, kill: bool) -> None:
        [broker] = self.cluster.brokers
        if kill:
            await self.cluster.kill(broker)
            await self.cluster.end_session(broker)
        else:
            await self.cluster.brokers.pop().stop()
        await self.cluster.start_broker(listen=self.address)

    async def publish(self, *numbers: int, key: str | None = None) -> None:
        async with self.client.producer(TOPIC) as producer:
            await producer.send_many([b'{"n": %d}' % number for number in numbers], keys=[key] * len(numbers))

    async def backlog(self) -> int:
        return (await self.subscriptions.describe(TOPIC, WORK)).backlog_messages

    async def dead_letters(self) -> list[Message]:
        async with self.client.reader(f"{TOPIC}.{WORK}.dead", start=EARLIEST, stop=LATEST) as reader:
            return [message async for message in reader]


@asynccontextmanager
async def site_on(cluster: Cluster, shards: int = 1) -> AsyncIterator[Site]:
    address = f"127.0.0.1:{free_port()}"
    await cluster.start_broker(listen=address)
    async with AsyncExitStack() as stack, connect(address) as client:
        await client.admin.topics.create(TOPIC, shards=shards)
        await client.admin.subscriptions.create(TOPIC, "keep", start=EARLIEST)
        site = Site(cluster, stack, address, client)
        async with site._servers:
            await site.restart_gateways()
            yield site
