"""Connects a server process to the bookies of its cluster, using TLS if both sides have a TLS port."""

import asyncio
from collections.abc import Callable
from functools import partial

from prometheus_client import CollectorRegistry, Counter

from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.ledger.transport.bookie_rpc import BookieRpc
from magnetar.ledger.transport.grpc_bookie import GrpcBookie
from magnetar.metadata.cluster.instance import read_instance
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration
from magnetar.metadata.store import MetadataStore
from magnetar.node.lifecycle import Stack
from magnetar.rpc.channel import ChannelTls
from magnetar.rpc.renewed_channel import RenewedChannel
from magnetar.runtime.tasks import TaskSet


async def bookie_directory(
    cluster: str,
    store: MetadataStore,
    keyspace: Keyspace,
    parts: Stack,
    tls: Callable[[], ChannelTls] | None = None,
    traffic: RackTraffic | None = None,
) -> BookieDirectory:
    """Returns the directory of the cluster's bookies, with connections to them. It is closed with `parts`.

    Args:
        tls: Returns this process's newest certificate. If None, connections are unencrypted.
    """
    connections = Connections(cluster, tls, await read_instance(store, keyspace), traffic)
    parts.push("connections", connections.close)
    directory = BookieDirectory(store, keyspace, connections.connect, disconnect=connections.disconnect)
    parts.push("bookie directory", directory.stop)
    await directory.start()
    return directory


class RackTraffic:
    """Counts the bytes that this process exchanges with the bookies of other racks. Only the caller counts them."""

    def __init__(self, rack: str, registry: CollectorRegistry) -> None:
        self._rack = rack
        self._bytes = Counter(
            "magnetar_cross_rack_bytes",
            "Bytes of this server's requests to bookies in other racks, and of their responses",
            ("peer_rack",),
            registry=registry,
        )

    def counter(self, rack: str) -> Callable[[int], None] | None:
        """Returns None if the rack is this process's own, or if either is unknown."""
        return self._bytes.labels(rack).inc if self._rack and rack not in ("", self._rack) else None


class Connections:
    """Opens connections to bookies, and closes them in the background."""

    def __init__(
        self,
        cluster: str,
        tls: Callable[[], ChannelTls] | None = None,
        cluster_id: str = "",
        traffic: RackTraffic | None = None,
    ) -> None:
        self._open = partial(GrpcBookie, cluster=cluster, cluster_id=cluster_id)
        self._tls, self._traffic = tls, traffic
        self._endings = TaskSet()

    def connect(self, registration: BookieRegistration) -> BookieRpc:
        bookie_id, encrypted = registration.bookie_id, registration.internal_address
        count = None if self._traffic is None else self._traffic.counter(registration.rack)
        if self._tls is None or not encrypted:
            return self._open(bookie_id, registration.address, count_bytes=count)
        return self._open(bookie_id, encrypted, connect=partial(RenewedChannel, tls=self._tls), count_bytes=count)

    def disconnect(self, connection: BookieRpc) -> None:
        assert isinstance(connection, GrpcBookie)
        self._endings.spawn(connection.close(), name=f"end connection to {connection.bookie_id}")

    async def close(self) -> None:
        """Waits until all connections passed to `disconnect` are closed."""
        await asyncio.gather(*self._endings)
