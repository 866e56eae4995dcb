"""The state of a running gateway, and the limits that apply to requests of both protocols."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from prometheus_client import CollectorRegistry, ProcessCollector

from magnetar.client import LATEST, Reader, Start
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.errors import Overloaded
from magnetar.gateway.core.management import Management
from magnetar.gateway.core.metrics import GatewayMetrics
from magnetar.gateway.core.publishing import NewMessages, Publisher
from magnetar.gateway.core.queues import Queues
from magnetar.gateway.core.values import JsonValues
from magnetar.gateway.core.waits import Waits, pulls_max
from magnetar.gateway.settings import RECEIVED_MAX, Settings

CLOSE_S = 2.0
"""How long each kind of object may take to close when the gateway stops."""


class Gateway:
    """The state that all requests share. Create it in the event loop that serves the requests."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.limits = settings.limits
        self.metrics = GatewayMetrics(CollectorRegistry())
        self.callers = Callers(settings)
        self.queues = Queues(self.callers, self.limits, self.metrics)
        self.management = Management(self.callers)
        self.values = JsonValues(self.callers)
        self.streams = Waits(self.limits.streams, "reads and subscriptions", "raise its --max-streams")
        self.pulls = Waits(pulls_max(self.limits), "waiting pulls", "raise its --max-streams and limit on open files")
        self._publisher = Publisher(self.callers, self.limits)
        self._request_bytes = 0
        ProcessCollector(registry=self.metrics.registry)
        for resource, amount in {
            "clients": lambda: len(self.callers.pool),
            "producers": lambda: len(self._publisher.pool),
            "queues": lambda: len(self.queues.pool),
            "streams": lambda: len(self.streams) + len(self.pulls),
            "pulls": lambda: len(self.pulls),
            "deliveries": lambda: self.queues.deliveries,
            "request_bytes": lambda: self._request_bytes,
        }.items():
            self.metrics.in_use.labels(resource).set_function(amount)

    def end_waits(self) -> None:
        """Ends all requests that wait for messages, and refuses new ones."""
        self.streams.stop()
        self.pulls.stop()

    async def close(self) -> None:
        await self.queues.close(CLOSE_S)
        for pool in (self._publisher.pool, self.callers.pool):
            await pool.close(CLOSE_S)

    async def publish(self, token: str, topic: str, new: NewMessages, name: str, sequence: int | None) -> list[str]:
        """See `Publisher.publish`."""
        with self.metrics.publish_s.time():
            published = await self._publisher.publish(token, topic, new, name, sequence)
        self.metrics.published.inc(len(published))
        return published

    @asynccontextmanager
    async def reader(
        self, token: str, topic: str, start: Start, *, follow: bool, key: str | None = None
    ) -> AsyncIterator[Reader]:
        """Opens a reader. It fetches only a limited number of messages ahead, so a slow caller slows it down."""
        stop = None if follow else LATEST
        async with (
            self.callers.client(token) as client,
            client.reader(topic, key=key, start=start, stop=stop, create=False, prefetch=RECEIVED_MAX) as reader,
        ):
            yield reader

    async def request_bytes_max(self, token: str, topic: str) -> int:
        return await self._publisher.request_bytes_max(token, topic)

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


def offsets_of(reader: Reader) -> dict[int, int]:
    """Returns the next offset of each shard."""
    return {shard: position.next_offset for shard, position in reader.shards().items()}
