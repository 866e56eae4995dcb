"""The Kafka server, which assembles the request handlers and owns the listeners.

The server accepts connections while the broker is serving. Its address is part of the broker's registration, because
every broker advertises the addresses of all brokers to clients.
"""

import asyncio
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import structlog
from prometheus_client import CollectorRegistry

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import Backlog, GroupHooks
from magnetar.broker_api.network.isolation import CHECK_S, Isolation
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.kafka.groups.coordinator import Coordinator
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.incremental.topic_index import TopicIndex
from magnetar.kafka.groups.lag import GroupLag
from magnetar.kafka.groups.offsets_reader import ViewSources
from magnetar.kafka.groups.resets import GroupResets
from magnetar.kafka.groups.reused_offsets import StaleMembers
from magnetar.kafka.handlers.acls import AclRequests
from magnetar.kafka.handlers.client_quotas import QuotaRequests
from magnetar.kafka.handlers.delete_records import RecordDeletions
from magnetar.kafka.handlers.epoch_ends import EpochEnds
from magnetar.kafka.handlers.fetch import FetchRequests
from magnetar.kafka.handlers.group_admin import GroupList
from magnetar.kafka.handlers.groups import GroupHandler
from magnetar.kafka.handlers.inapplicable import InapplicableRequests
from magnetar.kafka.handlers.incremental_groups import IncrementalGroupHandler
from magnetar.kafka.handlers.list_offsets import OffsetRequests
from magnetar.kafka.handlers.log_dirs import LogDirs
from magnetar.kafka.handlers.metadata import MetadataHandler
from magnetar.kafka.handlers.offsets import OffsetHandler
from magnetar.kafka.handlers.produce import ProduceRequests
from magnetar.kafka.handlers.reassignments import Reassignments
from magnetar.kafka.handlers.sasl import SaslHandler
from magnetar.kafka.handlers.scram_users import ScramUserRequests
from magnetar.kafka.handlers.topics import TopicRequests
from magnetar.kafka.handlers.transaction_admin import TransactionList
from magnetar.kafka.handlers.transactions import TransactionHandler
from magnetar.kafka.network.connection import ConnectionProtocol
from magnetar.kafka.network.listeners import Listeners
from magnetar.kafka.network.metrics import KafkaMetrics
from magnetar.kafka.network.node_ids import KnownNodes, node_number
from magnetar.kafka.network.request_memory import RequestMemory
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.offsets_view import view_notices
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.protocol.apis import ApiKey, Handlers, Listener
from magnetar.kafka.transactions.coordinator import TransactionCoordinator, join
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.keyspace import COUNTER_KAFKA_PRODUCER, Keyspace
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import PortKind
from magnetar.shard.shard import ServedShard
from magnetar.transactions.id_shard import IdShard
from magnetar.v1 import admin_pb2, group_offsets_pb2, transactions_pb2

RESERVED_PRODUCER_IDS = 10_000
"""The number of idempotent producers that can start at one broker while the metadata store is unavailable."""
RESERVE_INTERVAL_S = 10.0

log = structlog.get_logger("magnetar.kafka")


class KafkaServer(GroupHooks):
    """Serves the Kafka protocol for a broker. It implements `ProtocolHandler`."""

    # `listen` creates these parts.
    _coordinator: Coordinator
    _group_lag: GroupLag
    _failover: GroupFailover
    _topic_index: TopicIndex
    _resets: GroupResets
    _offset_requests: OffsetRequests

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry | None = None,
        context: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        """Creates the server. `context` returns the TLS context for each new connection; None disables TLS."""
        self._store = store
        self._keyspace = keyspace
        self._context = context
        self._memory = RequestMemory()
        self._connections: set[ConnectionProtocol] = set()
        self._metrics = KafkaMetrics(registry or CollectorRegistry(), lambda: len(self._connections))
        self._handlers: Handlers = {}
        self.groups = self
        self._nodes = KnownNodes(store, keyspace)
        self._view_notices: Callable[[], list[str]] = list
        self.listeners: Listeners | None = None
        self.address = ""
        """The address advertised to clients. It is set by `listen`."""

    async def listen(self, broker: BrokerApi, registration: BrokerRegistration) -> BrokerRegistration:
        """Binds the ports, and adds the advertised addresses and the node id to the registration.

        Connections are refused until `serve` is called. Raises ListenError or MetadataError.
        """
        settings = broker.settings
        node = await node_number(self._store, self._keyspace, settings.id)
        topic_ids = TopicIds(broker.topics, self._store, self._keyspace, settings.kafka_namespace)
        self._handlers |= self._parts(broker, node, topic_ids)
        # The first client may connect during an outage of the metadata store, so get the ids that it needs now.
        await topic_ids.cluster_id()
        reserve = partial(broker.ids.reserve, COUNTER_KAFKA_PRODUCER, RESERVED_PRODUCER_IDS)
        await reserve()
        broker.tasks.every(RESERVE_INTERVAL_S, reserve, "reserve producer ids")
        isolation = Isolation(broker)
        broker.tasks.every(CHECK_S, isolation.ask_peers, "check whether other brokers have a session")

        def new_connection(listener: str, kind: PortKind) -> ConnectionProtocol:
            authorizer = replace(broker.authorizer, check_current=isolation.check_current)
            via = Listener(listener, listeners.addresses[listener])
            return ConnectionProtocol(
                self._handlers, self._connections, self._memory, self._metrics, authorizer, kind, via
            )

        listeners = self.listeners = Listeners(settings, broker.tasks, self._context)
        listeners.bind(new_connection)
        await self._nodes.follower.start(broker.tasks)
        (_, self.address), *others = sorted(listeners.addresses.items())
        return replace(registration, kafka_address=self.address, kafka_node=node, kafka_listeners=tuple(others))

    @property
    def port(self) -> int:
        """The port of `kafka_listen`, or 0 before `listen` is called."""
        return 0 if self.listeners is None else self.listeners.ports[""].number

    def _parts(self, broker: BrokerApi, node: int, topic_ids: TopicIds) -> Handlers:
        """Collects the handlers of all components. The server advertises exactly these APIs to clients."""
        handlers: Handlers = {}
        cluster = MetadataHandler(broker, topic_ids, node, handlers, self._nodes)
        produce = ProduceRequests(broker)
        readable = ReadablePartitions(broker)
        coordinator = self._coordinator = Coordinator(broker)
        failover = self._failover = GroupFailover(broker, coordinator)
        records = ClusterRecords(self._store, self._keyspace)
        view = ViewSources(broker, coordinator, failover, records)
        self._view_notices = partial(view_notices, broker)
        fetch = FetchRequests(broker, readable, topic_ids, ConvertedBatches(), self._memory.unread_responses, view)
        self._metrics.fetch_sessions.set_function(fetch.sessions.count)
        self._resets, self._offset_requests = GroupResets(broker, coordinator, failover), OffsetRequests(readable)
        stale = StaleMembers(broker)
        self._topic_index = TopicIndex(broker.topics, topic_ids, broker.settings.kafka_namespace)
        transactions = TransactionCoordinator(broker.transactions, partial(broker.ids.next_id, COUNTER_KAFKA_PRODUCER))
        broker.transactions.participants.register(KAFKA_GROUPS, coordinator.participant)
        for part in (
            cluster.handlers(),
            SaslHandler(broker.access).handlers(),
            produce.handlers(),
            fetch.handlers(),
            self._offset_requests.handlers(),
            EpochEnds(readable).handlers(),
            GroupHandler(coordinator, failover, stale, broker.transactions.coordinator, cluster).handlers(),
            IncrementalGroupHandler(coordinator, failover, stale, self._topic_index).handlers(),
            OffsetHandler(broker, coordinator, failover, stale).handlers(),
            GroupList(coordinator, failover).handlers(),
            TransactionHandler(broker, transactions, coordinator).handlers(),
            TransactionList(broker, transactions, readable).handlers(),
            TopicRequests(broker, cluster, node).handlers(),
            Reassignments(broker, cluster).handlers(),
            LogDirs(broker, cluster, records, node).handlers(),
            RecordDeletions(broker, readable).handlers(),
            AclRequests(broker).handlers(),
            ScramUserRequests(broker.access, self._store, self._keyspace, broker.now_us).handlers(),
            QuotaRequests(broker).handlers(),
            InapplicableRequests(cluster.visible).handlers(),
        ):
            handlers |= part
        handlers[ApiKey.API_VERSIONS] = produce.quotas.delaying_reconnects(handlers[ApiKey.API_VERSIONS])
        self._group_lag = GroupLag(broker, coordinator)
        return handlers

    async def serve(self) -> None:
        assert self.listeners is not None
        self.listeners.serve()
        self._group_lag.start()
        self._failover.start()
        log.info("serving Kafka clients", port=self.port)

    def notices(self) -> list[str]:
        return [] if self.listeners is None else self.listeners.notices() + self._view_notices()

    async def stop(self) -> None:
        if self.listeners is None:
            return
        await self.listeners.stop()
        await asyncio.gather(*(connection.stop() for connection in list(self._connections)))
        self._failover.stop()
        self._coordinator.stop()
        self._group_lag.stop()
        self._topic_index.reset()
        await self._nodes.follower.close()

    # --- called by the broker ---

    async def describe(self, topic: str, group: str) -> Sequence[admin_pb2.SubscriptionDescription]:
        return await self._group_lag.report(topic, group)

    def coordinated(self) -> set[int]:
        return {groups.shard.shard_id for groups in self._coordinator.loaded()}

    async def names(self) -> Sequence[admin_pb2.SubscriptionMatch]:
        return await self._group_lag.names()

    def backlogs(self) -> Mapping[tuple[str, str], Backlog]:
        return self._group_lag.backlogs

    async def commit(
        self, request: group_offsets_pb2.CommitGroupOffsetsRequest
    ) -> group_offsets_pb2.CommitGroupOffsetsResponse:
        return await self._resets.commit(request)

    async def restore(
        self, request: group_offsets_pb2.RestoreGroupOffsetsRequest
    ) -> group_offsets_pb2.RestoreGroupOffsetsResponse:
        return await self._resets.restore(request)

    async def offset_at(self, shard: ServedShard, timestamp_ms: int) -> int | None:
        return await self._offset_requests.offset_at(shard, timestamp_ms)

    async def drain(self, shard_id: int) -> None:
        await self._failover.drain(shard_id)

    async def review(self) -> Sequence[int]:
        return await self._failover.review_for_status()

    def unmirrored(self) -> Iterable[str]:
        return self._failover.unmirrored()

    async def join_transaction(
        self, ids: IdShard, request: transactions_pb2.JoinTransactionRequest
    ) -> transactions_pb2.JoinTransactionResponse:
        return await join(ids, request)
