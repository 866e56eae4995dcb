"""Two clusters in one process, connected by a link that can fail."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from magnetar.client import Client, connect
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model.geo_codec import encode_peer
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer, GeoPhase, is_primary_in
from magnetar.metadata.store import Put
from magnetar.node.rpc import unavailable
from testing.broker_world import Cluster, eventually

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

NAMESPACE = "shop/eu"
TOPIC = "shop/eu/orders"

Intercept = Callable[[str, bytes, Callable[[], Awaitable[bytes]]], Awaitable[bytes]]
"""Gets the name of a method, its request, and the function that makes the call. Returns the response."""


class Link:
    """The calls from one cluster to the other.

    Attributes:
        is_cut: While true, no call reaches the other cluster.
        intercept: Replaces each call, for example to lose its response or to delay it.
        calls: The number of calls of each method.
    """

    def __init__(self) -> None:
        self.is_cut = False
        self.intercept: Intercept = lambda _method, _request, call: call()
        self.calls: Counter[str] = Counter()


class FaultyTransport:
    """The real transport, behind a Link. It finds the other cluster's brokers even after they have been restarted."""

    def __init__(self, real: Any, site: Site) -> None:
        self._real = real
        self._site = site

    @property
    def servers(self) -> list[str]:
        return [broker.address for broker in self._site.peer.brokers] or list(self._real.servers)

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        link, name = self._site.link, method.rpartition("/")[2]
        link.calls[name] += 1
        if link.is_cut or not any(broker.address == address for broker in self._site.peer.brokers):
            await asyncio.sleep(0)
            raise unavailable("the peer does not respond")
        return await link.intercept(name, request, lambda: self._real.call(address, method, request, timeout_s))

    async def close(self) -> None:
        await self._real.close()


class Site(Cluster):
    """One of the two clusters. `link` carries its calls to `peer`, and `context` is the file that describes it."""

    peer: Site

    def __init__(self, folder: Path, name: str) -> None:
        super().__init__(folder / name)
        self.name = name
        self.context = folder / f"{name}.toml"
        self.instance = ""
        self.link = Link()
        self.peer_transport = self._open_transport
        self.clients = AsyncExitStack()

    async def _open_transport(self, context: str) -> FaultyTransport:
        from magnetar.roles.peer_transport import open_grpc_transport

        return FaultyTransport(await open_grpc_transport(context), self)

    @property
    def broker(self) -> Broker:
        return self.brokers[0]

    @property
    def servers(self) -> str:
        return ",".join(broker.address for broker in self.brokers)

    async def client(self, timeout: float = 20.0) -> Client:
        """Returns a connected client, which is closed before the clusters stop."""
        return await self.clients.enter_async_context(connect(self.servers, timeout=timeout, tls=False))

    def record(self, namespace: str = NAMESPACE) -> GeoNamespace:
        return self.broker.topics.geo.namespaces[namespace].record

    async def store_record(self, record: GeoNamespace) -> None:
        """Stores a namespace's record without any checks, and waits until all brokers know it.

        If the record describes a switch, the running brokers neither complete nor undo switches from then on.
        """
        for broker in self.brokers if record.phase is GeoPhase.DRAINING else ():
            broker.geo.control.leader._run_switch = lambda _namespace: asyncio.sleep(0)
        stored = await self.broker.topics.geo.change(record.namespace, lambda _: record)

        def is_known(broker: Broker) -> bool:
            known = broker.topics.geo.namespaces.get(record.namespace)
            return known is not None and known.mod_revision >= stored.mod_revision

        await eventually(lambda: all(map(is_known, self.brokers)))


@dataclass
class Regions:
    east: Site
    west: Site

    def cut(self, is_cut: bool = True) -> None:
        self.east.link.is_cut = self.west.link.is_cut = is_cut

    async def store_records(self, mode: GeoMode = GeoMode.ONE_WAY, namespace: str = NAMESPACE) -> None:
        """Stores the records of both peers and of the namespace, with east as the primary, and nothing else."""
        term = 1 if is_primary_in(1, self.east.instance, self.west.instance) else 2
        for site in (self.east, self.west):
            peer = GeoPeer(site.peer.name, site.peer.instance, str(site.peer.context))
            await site.store.txn([], [Put(site.keyspace.geo_peer(peer.name), encode_peer(peer))])
        for site in (self.west, self.east):
            await site.store_record(GeoNamespace(namespace, site.peer.name, mode, term, is_primary=site is self.east))


@asynccontextmanager
async def two_regions(folder: Path, brokers: int = 1, **settings: Any) -> AsyncIterator[Regions]:
    """Starts two clusters at the newest feature level, with three bookies each. They do not know each other yet."""
    async with Site(folder, "east") as east, Site(folder, "west") as west, east.clients, west.clients:
        east.peer, west.peer = west, east
        for site in (east, west):
            site.instance = await cluster_instance(site.store, site.keyspace)
            for number in range(3):
                await site.start_bookie(f"bookie{number}")
            for number in range(brokers):
                await site.start_broker(f"broker{number}", **settings)
            site.context.write_text(f'server = "{site.servers}"\n')
        yield Regions(east, west)
