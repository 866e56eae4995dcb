"""The state of a running gateway, and the limits that apply to requests of both protocols."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, TypeVar

from prometheus_client import CollectorRegistry, ProcessCollector

from magnetar.client import LATEST, Reader, Start
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.errors import Overloaded, Stopping
from magnetar.gateway.core.management import Management
from magnetar.gateway.core.metrics import GatewayMetrics
from magnetar.gateway.core.publishing import NewMessages, Published, Publisher
from magnetar.gateway.core.queues import Queues
from magnetar.gateway.core.values import JsonValues
from magnetar.gateway.settings import RECEIVED_MAX, Settings

T = TypeVar("T")

CLOSE_S = 2.0
"""How long each kind of object may take to close when the gateway stops."""


class Gateway:
    """The state that all requests share. Create it in the event loop that serves the requests.

    Attributes:
        stopping: Done when the gateway begins to shut down.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.limits = settings.limits
        self.metrics = GatewayMetrics(CollectorRegistry())
        self.callers = Callers(settings)
        self.queues = Queues(self.callers, self.limits, self.metrics)
        self.management = Management(self.callers)
        self.values = JsonValues(self.callers)
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._publisher = Publisher(self.callers, self.limits)
        self._streams = 0
        self._request_bytes = 0
        ProcessCollector(registry=self.metrics.registry)
        for resource, amount in {
            "clients": lambda: len(self.callers.pool),
            "producers": lambda: len(self._publisher.pool),
            "queues": lambda: len(self.queues.pool) + len(self.queues.held.pool),
            "streams": lambda: self._streams,
            "deliveries": lambda: self.queues.deliveries,
            "request_bytes": lambda: self._request_bytes,
        }.items():
            self.metrics.in_use.labels(resource).set_function(amount)

    async def close(self) -> None:
        await self.queues.close(CLOSE_S)
        for pool in (self._publisher.pool, self.callers.pool):
            await pool.close(CLOSE_S)

    async def publish(self, token: str, topic: str, new: NewMessages, name: str, sequence: int | None) -> Published:
        """See `Publisher.publish`."""
        with self.metrics.publish_s.time():
            published = await self._publisher.publish(token, topic, new, name, sequence)
        self.metrics.published.inc(len(published.ids))
        return published

    @asynccontextmanager
    async def reader(self, token: str, topic: str, start: Start, *, follow: bool) -> AsyncIterator[Reader]:
        """Opens a reader. It fetches only a limited number of messages ahead, so a slow caller slows it down."""
        stop = None if follow else LATEST
        async with (
            self.callers.client(token) as client,
            client.reader(topic, start=start, stop=stop, create=False, prefetch=RECEIVED_MAX) as reader,
        ):
            yield reader

    @contextmanager
    def reserved(self, size_bytes: int) -> Iterator[None]:
        """Counts bytes of a request against the limit on requests in flight during the block. Raises Overloaded."""
        if self._request_bytes + size_bytes > self.limits.request_bytes:
            raise Overloaded("too many large requests are in flight: try again, or add gateways")
        self._request_bytes += size_bytes
        try:
            yield
        finally:
            self._request_bytes -= size_bytes

    async def stream(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a request that may wait for messages, and cancels it if the gateway stops.

        Raises:
            Overloaded: Too many such requests are in flight.
            Stopping: The gateway is shutting down.
        """
        if self._streams >= self.limits.streams:
            work.close()
            raise Overloaded(
                "the gateway has too many reads and subscriptions: try again, raise its --max-streams, or add "
                f"gateways (limit=`{self.limits.streams}`)"
            )
        self._streams += 1
        try:
            return await unless(self.stopping, work, Stopping())
        finally:
            self._streams -= 1


async def unless(event: asyncio.Future[None], work: Coroutine[Any, Any, T], error: Exception) -> T:
    """Returns the result of `work`. If `event` is done first, cancels `work` and raises `error`."""
    task = asyncio.create_task(work)
    try:
        await asyncio.wait((task, event), return_when=asyncio.FIRST_COMPLETED)
    finally:
        if task.cancel():
            await asyncio.gather(task, return_exceptions=True)
    if task.cancelled():
        raise error
    return task.result()


def offsets_of(reader: Reader) -> dict[int, int]:
    """Returns the next offset of each shard."""
    return {shard: position.next_offset for shard, position in reader.shards().items()}
