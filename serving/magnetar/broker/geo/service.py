"""Assembles a broker's components for geo-replication."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from prometheus_client import CollectorRegistry

from magnetar.auth.authorizer import AccessView
from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.control.calls import SharedRuns
from magnetar.broker.geo.control.parts import ControlParts, Reshard
from magnetar.broker.geo.control.service import GeoControl
from magnetar.broker.geo.groups import GroupCursors
from magnetar.broker.geo.inspection.service import Inspection
from magnetar.broker.geo.links.receiver import Receiver
from magnetar.broker.geo.links.senders import Senders
from magnetar.broker.geo.status import GeoStatus, StatusParts
from magnetar.broker.geo.subscriptions import ReplicatedSubscriptions
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import OwningBroker, ShardOwners
from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.broker_api.groups import GroupHooks
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.ids import FIRST_ID, IdBlocks
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.settings import BrokerSettings
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.geo.identity import first_shard_id
from magnetar.shard.geo.link_task import LinkParts
from magnetar.shard.geo.peer import OpenTransport, PeerConnections
from magnetar.shard.geo.stamps import Stamps
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard


class GeoBroker(OwningBroker, Protocol):
    access: AccessView
    ids: IdBlocks
    partitions: PartitionRecords
    deletions: TopicDeletions
    reshard: Reshard


@dataclass(frozen=True, slots=True)
class GeoParts:
    """The components of a broker that geo-replication uses."""

    broker: GeoBroker
    settings: BrokerSettings
    store: MetadataStore
    keyspace: Keyspace
    topics: TopicCatalog
    owners: ShardOwners
    background: Supervisor
    registry: CollectorRegistry
    now_us: Callable[[], int]
    rng: random.Random


class GeoReplication:
    """Provides the handlers of GeoService and GeoAdminService.

    Attributes:
        connections: Makes calls to the peers.
        callers: Checks the calls from the peers.
        control: Handles the admin calls, and copies terms, topics and schemas.
        groups: Reaches the hidden subscriptions and the coordinators of Kafka groups.
        status: Describes the namespaces for operators.
        senders: Runs the links that send the messages of this broker's shards.
        subscriptions: Replicates subscriptions and their acknowledgements.
    """

    def __init__(self, parts: GeoParts, open_transport: OpenTransport | None, groups: GroupHooks) -> None:
        self._parts = parts
        self._term_runs: dict[str, SharedRuns] = {}
        stamps = Stamps(parts.store, parts.keyspace, self._verify_marker)
        self.connections = PeerConnections(parts.topics.geo, open_transport, stamps, is_drill=parts.settings.drill)
        self.callers = PeerCallers(parts.topics.geo, self.connections)
        links = LinkParts(
            parts.topics,
            self.connections,
            self._before_round,
            self._saw_term,
            self.exchange_term,
            parts.now_us,
            parts.rng,
        )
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
            parts.background.group(),
        )
        self.senders.ack_lags = self.subscriptions.lags
        self.control = GeoControl(control_parts := self._control_parts(), lambda *query: self._inspection.ask(*query))
        self._inspection: Inspection = Inspection(control_parts, self.control.definitions)
        self.groups = GroupCursors(parts.topics, parts.owners, parts.settings.kafka_namespace, groups)
        self.control.switching.stop_first.append(self.groups.drain)
        self.status = GeoStatus(self._status_parts())
        parts.broker.ids.lowest[COUNTER_SHARD] = self._lowest_shard_id
        parts.topics.geo.on_namespace.append(self._stop_excluded_producers)

    def _status_parts(self) -> StatusParts:
        parts, broker = self._parts, self._parts.broker
        return StatusParts(
            topics=parts.topics,
            served=broker.served,
            owners=parts.owners,
            records=ClusterRecords(parts.store, parts.keyspace),
            reports=BrokerReports(parts.settings.id, broker.view, broker.peers),
            connections=self.connections,
            callers=self.callers,
            senders=self.senders,
            subscriptions=self.subscriptions,
            groups=self.groups,
            check_original=self.control.check_original,
            now_us=parts.now_us,
        )

    def _control_parts(self) -> ControlParts:
        parts = self._parts
        return ControlParts(
            tasks=parts.background,
            settings=parts.settings,
            store=parts.store,
            keyspace=parts.keyspace,
            topics=parts.topics,
            partitions=parts.broker.partitions,
            owners=parts.owners,
            access=parts.broker.access,
            connections=self.connections,
            callers=self.callers,
            brokers=parts.broker.peers,
            senders=self.senders,
            subscriptions=self.subscriptions,
            fit=parts.broker.ownership.fit,
            finish_deletion=parts.broker.deletions.finish,
            reshard=parts.broker.reshard,
            now_us=parts.now_us,
            rng=parts.rng,
        )

    async def _lowest_shard_id(self) -> int:
        records = self._parts.topics.geo
        return first_shard_id(await records.instance()) if records.peers or records.namespaces else FIRST_ID

    def start(self) -> None:
        """Starts the background work, which stays idle until a namespace is replicated."""
        self._parts.background.keep_running(self.control.leader.run, "copy definitions to the peers")

    def rpc_components(self) -> tuple[object, ...]:
        """Returns the components that declare RPC handlers."""
        own = self._receiver, self._inspection, self.status, self.subscriptions, self.groups
        return *self.control.rpc_components(), *own

    async def stop(self) -> None:
        self.senders.stop()
        self.subscriptions.stop()
        await self.connections.close()

    async def _before_round(self, shard: SubscribedShard) -> None:
        """Sends what the peer must have before the messages that a link has just read. Raises RpcError."""
        await self.control.before_send(namespace_of(shard.topic))
        await self.subscriptions.before_round(shard)

    async def _verify_marker(self, peer_instance: str) -> None:
        await self.control.definitions.markers.verify_instance(peer_instance)

    async def _before_call(self, namespace: str) -> None:
        """Raises RpcError if this cluster may not send subscriptions and acknowledgements to the peer."""
        await self.control.check_original(namespace)

    async def exchange_term(self, namespace: str) -> None:
        """Finds out whether the peer has a newer term. Raises RpcError or MetadataError."""
        definitions = self.control.definitions

        async def exchange() -> None:
            await definitions.agree((await definitions.stored(namespace)).record)

        await self._term_runs.setdefault(namespace, SharedRuns(exchange)).run()

    async def _saw_term(self, record: GeoNamespace, term: int) -> None:
        await self.callers.adopt_term(record, await self.connections.peer_of(record), term)

    def _stop_excluded_producers(self, _namespace: str) -> None:
        for shard in self._parts.broker.served:
            shard.gate.follow()
