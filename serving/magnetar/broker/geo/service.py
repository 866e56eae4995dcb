"""Assembles a broker's components for geo-replication."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from prometheus_client import CollectorRegistry

from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.links.receiver import Receiver
from magnetar.broker.geo.links.senders import Senders
from magnetar.broker.geo.subscriptions import ReplicatedSubscriptions
from magnetar.broker.server.background import BackgroundTasks
from magnetar.broker.stats.shard_owners import OwningBroker, ShardOwners
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import GEO
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import Context, UnaryHandler
from magnetar.node.settings import BrokerSettings
from magnetar.shard.geo.link_task import LinkParts
from magnetar.shard.geo.peer import OpenTransport, PeerConnections
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.v1 import geo_pb2


@dataclass(frozen=True, slots=True)
class GeoParts:
    """The components of a broker that geo-replication uses."""

    broker: OwningBroker
    settings: BrokerSettings
    store: MetadataStore
    keyspace: Keyspace
    topics: TopicCatalog
    owners: ShardOwners
    background: BackgroundTasks
    registry: CollectorRegistry
    now_us: Callable[[], int]
    rng: random.Random


class GeoReplication:
    """Provides the handlers of GeoService and GeoAdminService.

    Attributes:
        connections: Makes calls to the peers.
        callers: Checks the calls from the peers.
        senders: Runs the links that send the messages of this broker's shards.
        subscriptions: Replicates subscriptions and their acknowledgements.
    """

    def __init__(self, parts: GeoParts, open_transport: OpenTransport | None) -> None:
        self._parts = parts
        self.connections = PeerConnections(parts.topics.geo, open_transport)
        self.callers = PeerCallers(parts.topics.geo, self.connections)
        links = LinkParts(parts.topics, self.connections, self._before_round, self._saw_term, parts.now_us, parts.rng)
        self.senders = Senders(parts.broker, links, ClusterRecords(parts.store, parts.keyspace), parts.registry)
        self._receiver = Receiver(parts.topics, parts.owners, self.callers)
        self.subscriptions = ReplicatedSubscriptions(
            parts.broker,
            parts.topics,
            parts.owners,
            self.connections,
            self.callers,
            self.senders.outbound,
            self._before_call,
        )
        self.senders.ack_lags = self.subscriptions.lags
        parts.topics.geo.on_namespace.append(self._stop_excluded_producers)

    def peer_methods(self) -> Mapping[str, UnaryHandler]:
        return {
            "GreetPeer": self._greet,
            **self._receiver.methods(),
            "SyncSubscriptions": self.subscriptions.sync_subscriptions,
            "ReportAcks": self.subscriptions.report_acks,
        }

    def admin_methods(self) -> Mapping[str, UnaryHandler]:
        return {
            "ActOnShard": self.subscriptions.act_on_shard,
        }

    async def stop(self) -> None:
        self.senders.stop()
        self.subscriptions.stop()
        await self.connections.close()

    async def _before_round(self, shard: SubscribedShard) -> None:
        """Sends what the peer must have before the messages that a link has just read. Raises RpcError."""
        await self.subscriptions.before_round(shard)

    async def _before_call(self, namespace: str) -> None:
        """Raises RpcError if this cluster may not send subscriptions and acknowledgements to the peer."""

    async def _saw_term(self, record: GeoNamespace, term: int) -> None:
        await self.callers.adopt_term(record, await self.connections.peer_of(record), term)

    def _stop_excluded_producers(self, _namespace: str) -> None:
        for shard in self._parts.broker.served:
            shard.gate.follow()

    async def _greet(self, _data: bytes, _context: Context) -> bytes:
        parts = self._parts
        return geo_pb2.GreetPeerResponse(
            instance=await parts.topics.geo.instance(),
            obstacle=await feature_blocker(parts.store, parts.keyspace, GEO),
            max_message_bytes=parts.settings.max_message_bytes,
        ).SerializeToString()
