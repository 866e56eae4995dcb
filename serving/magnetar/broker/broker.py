"""The broker: assembles its components, and starts and stops them in order.

A broker keeps nothing on disk. It opens its listeners first, because only then does it know its port. It then registers
its session and starts serving. Until then it rejects every request with a retryable error. A stopping broker responds
to the requests that it has accepted and hands off each shard before it ends its session, so that the new owners have
nothing to recover.

`shard` serves producers and consumers, `placement` decides which broker serves a shard, and this package handles admin
requests and follows metadata changes (`changes.py`). The wire protocols reach all this through `broker_api`.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import structlog
from prometheus_client import CollectorRegistry

from magnetar.auth.authorizer import STREAMS_CHECKED_S, AccessView
from magnetar.broker.admin.access import AccessAdmin
from magnetar.broker.admin.archives import ArchiveAdmin
from magnetar.broker.admin.limits import LimitAdmin
from magnetar.broker.admin.reshard import ReshardAdmin
from magnetar.broker.admin.schemas import SchemaCalls
from magnetar.broker.admin.service import admin_parts
from magnetar.broker.changes import ChangeFanOut
from magnetar.broker.compaction.service import CompactionService
from magnetar.broker.geo.control import leader
from magnetar.broker.geo.control.parts import Reshard
from magnetar.broker.geo.service import GeoParts, GeoReplication
from magnetar.broker.health import clock_task, metadata_space_task, stall_watch
from magnetar.broker.health.clock_task import ClockTask
from magnetar.broker.health.metadata_space_task import MetadataSpaceTask
from magnetar.broker.health.policy_notices import PolicyNotices
from magnetar.broker.health.record_cache import RecordCache
from magnetar.broker.health.stall_watch import StallWatch
from magnetar.broker.retention.yielding_task import YieldingTask
from magnetar.broker.server.interceptor import CallGuard
from magnetar.broker.server.listeners import Listeners
from magnetar.broker.server.local_calls import LocalCalls
from magnetar.broker.server.similar_names import KnownTopicNames, SimilarNames
from magnetar.broker.stats import controlled, lag_task, stored_lags
from magnetar.broker.stats.controlled import ControlledSubscriptions
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.inherited_keys import InheritedKeys
from magnetar.broker.stats.lag_task import LagTask
from magnetar.broker.stats.rate_shares import RateShares
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker.stats.stored_lags import StoredLags
from magnetar.broker.stats.subscription_rates import SubscriptionRates
from magnetar.broker.tier.hidden_topic import RestoreParts
from magnetar.broker.tier.restore_metrics import RestoreMetrics
from magnetar.broker.tier.service import TierService
from magnetar.broker.topics.delay_limit import DelayLimit
from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.broker.topics.lookup import Resolver
from magnetar.broker.topics.schedules import Schedules
from magnetar.broker.topics.unused_names import UnusedNames
from magnetar.broker.topics.watches import TopicWatches
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.service import UndoAdmin
from magnetar.broker_api.api import Administration, BrokerApi, ProtocolHandler
from magnetar.broker_api.consuming import Consuming
from magnetar.broker_api.groups import GroupHooks, GroupServices
from magnetar.broker_api.idempotency import IdempotencyKeys
from magnetar.broker_api.lookup import Lookup
from magnetar.broker_api.publishing import Publishing
from magnetar.broker_api.schemas import TopicSchemas
from magnetar.broker_api.size_limits import SizeLimits
from magnetar.catalog.errors import is_operational
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.client import LedgerClient, LedgerSettings
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.managed_log.metrics import MergeMetrics
from magnetar.managed_log.owned_shard import LogParts, MergeParts
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.settings import LogSettings
from magnetar.managed_log.tier_access import TierSettings
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import EnabledFeatures
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.instance import read_instance
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import (
    FEATURES,
    SAFE_DEFAULTS,
)
from magnetar.metadata.model.records import BrokerRegistration, Owner, Replicas
from magnetar.metadata.store import MetadataError, MetadataStore
from magnetar.native.service import NativeStreams
from magnetar.node.audit import AuditLog
from magnetar.node.authorization import Authenticate, Authorizer
from magnetar.node.declarations import services_of
from magnetar.node.open_ports import port_risk
from magnetar.node.rpc import Serve, Service
from magnetar.node.server import PortCertificate, serve
from magnetar.node.settings import BrokerSettings
from magnetar.placement.balancing.balance_task import ELECTION, SAMPLE_S
from magnetar.placement.broker_links import BrokerLinks
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.detection.bookie_probes import BookieProbes
from magnetar.placement.detection.detector_task import DetectorTask
from magnetar.placement.detection.fitness_task import FitnessTask
from magnetar.placement.detection.sessions import Sessions, report_takeovers
from magnetar.placement.draining_bookies import LeavingBookies
from magnetar.placement.idle_shards import IdleShards
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import Peers
from magnetar.placement.placement import Placement
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.transfer.hand_off import stop_s_for
from magnetar.rpc.version import VERSION
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.supervisor import Supervisor
from magnetar.schema_registry.outage import Registries
from magnetar.schema_registry.registry import SchemaRegistry
from magnetar.shard.geo.peer import OpenTransport
from magnetar.shard.limits.accounts import Accounts
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.scheduling.scheduler_task import SchedulerTask, ScheduleTarget
from magnetar.shard.shard import ServedShard
from magnetar.transactions.service import Transactions
from magnetar.v1 import (
    access_pb2,
    admin_pb2,
    broker_pb2,
    detection_pb2,
    geo_admin_pb2,
    geo_pb2,
    schemas_pb2,
    transactions_pb2,
)

FORGET_INTERVAL_S = 60.0
LEAVE_AFTER_S = 0.5
"""By this time, a drained bookie has registered its new state, so that new ledgers avoid it."""
REPLACED_INTERVAL_S = 2.0
"""How often a broker without a session checks whether another broker has taken over its shards."""
STOP_GRACE_S = 0.5

log = structlog.get_logger("magnetar.broker")


class Broker:
    """A running broker.

    `port` is the port that it listens on, and `address` is the address advertised to clients and other brokers. A
    single broker may have no address, in which case clients keep using the address they connected to.
    """

    @classmethod
    async def start(
        cls,
        settings: BrokerSettings,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        *,
        registry: CollectorRegistry | None = None,
        now_us: Callable[[], int] = wall_clock_us,
        rng: random.Random | None = None,
        serve: Serve = serve,
        peers: Peers | None = None,
        log_settings: LogSettings | None = None,
        http_address: str = "",
        schedule_target: Callable[[BrokerLinks], ScheduleTarget] | None = None,
        encrypted: PortCertificate | None = None,
        authorizer: Authorizer | None = None,
        protocols: Sequence[ProtocolHandler] = (),
        identity_provider: Authenticate | None = None,
        tier_settings: TierSettings | None = None,
        peer_transport: OpenTransport | None = None,
    ) -> Self:
        """Starts a broker, which is serving when this method returns.

        Args:
            log_settings: Derived from `settings` unless given.
            tier_settings: Likewise.
            schedule_target: Given the broker's connections, creates the target that publishes scheduled messages when
                they are due.
            encrypted: The certificate that `tls_listen` needs.
            authorizer: Replaces the default authorizer, which admits callers that have a grant.
            protocols: The servers of the wire protocols other than the native one.
            identity_provider: Authenticates users whose tokens were not created in this cluster.
            peer_transport: Connects to other clusters for geo-replication.

        Raises ListenError, IdInUse, AuditFileError or MetadataError.
        """
        broker = cls(
            settings=settings,
            store=store,
            keyspace=keyspace,
            bookies=bookies,
            registry=registry or CollectorRegistry(),
            now_us=now_us,
            rng=rng or random.Random(),
            serve=serve,
            peers=peers,
            log_settings=log_settings or _log_settings(settings),
            encrypted=encrypted,
            protocols=protocols,
            authorizer=authorizer,
            identity_provider=identity_provider,
            tier_settings=tier_settings,
            peer_transport=peer_transport,
        )
        try:
            await broker._start(await read_instance(store, keyspace), http_address, schedule_target)
        except BaseException:
            await broker.stop()
            raise
        return broker

    def __init__(
        self,
        *,
        settings: BrokerSettings,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
        serve: Serve,
        peers: Peers | None,
        log_settings: LogSettings,
        encrypted: PortCertificate | None,
        protocols: Sequence[ProtocolHandler],
        authorizer: Authorizer | None,
        identity_provider: Authenticate | None,
        tier_settings: TierSettings | None,
        peer_transport: OpenTransport | None,
    ) -> None:
        self.settings = settings
        self._serving, self.protocols = False, protocols
        self._groups = next((one.groups for one in protocols if one.groups is not None), GroupHooks())
        self.metrics = BrokerMetrics(registry)
        self.budget = ByteBudget(settings.pending_bytes)
        self.view = ClusterView(store, keyspace)
        self.ports = Listeners(settings, self.view, serve, encrypted, self.metrics.relay)
        self.peers = peers or Peers(self.ports.links.connect, self.ports.links.route, self.ports.targets.peer)
        self.tasks = Supervisor(log, rng.random, is_operational, self.metrics.tasks.count_failure)
        self._owners = ShardOwners(self, ClusterRecords(store, keyspace), bookies, now_us, rng)
        self.ids = IdBlocks(store, keyspace, rng=rng)
        ask_owner = self._owners.ask_ancestor
        self.topics = TopicCatalog(
            store, keyspace, self.ids, now_us, ask_owner=ask_owner, has_session=lambda: not self.is_cut_off
        )
        self.partitions = PartitionRecords(self.topics, store, keyspace, self.ids, now_us)
        self.ownership = Ownership(
            store,
            keyspace,
            self.view,
            settings.id,
            settings.lease_s,
            rng,
            on_session=lambda session: self.changes.session_began(session),
            on_lost=self._session_lost,
        )
        self.clock = self._clock_task(store, keyspace, bookies, registry, now_us)
        self._follow_rules(store, keyspace, bookies, now_us, registry, identity_provider)
        self.authorizer: Authorizer = authorizer or self.access.authorizer
        self.tier = self._tier_service(store, keyspace, registry, tier_settings, rng)
        parts = self._log_parts(bookies, log_settings, registry, now_us, rng)
        self._make_shard_components(store, keyspace, parts, registry, now_us, rng)
        self._make_restores(store, keyspace, parts, registry, now_us, rng)
        self._make_placement_and_admin(store, keyspace, bookies, now_us, rng)
        self._make_failure_detection(store, keyspace, bookies)
        geo = self._geo_parts(store, keyspace, registry, now_us, rng)
        self.geo: GeoReplication = GeoReplication(geo, peer_transport, self._groups)
        self.changes: ChangeFanOut = self._change_fan_out()
        self.api: BrokerApi = self._api(store, keyspace)
        self._native: NativeStreams = NativeStreams(self.api)

    def _clock_task(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
    ) -> ClockTask:
        return ClockTask(
            settings=self.settings,
            store=store,
            keyspace=keyspace,
            bookies=bookies,
            registry=registry,
            wall_us=now_us,
        )

    def _tier_service(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry,
        tier_settings: TierSettings | None,
        rng: random.Random,
    ) -> TierService:
        return TierService(
            settings=self.settings,
            tier_settings=tier_settings,
            metadata=store,
            keyspace=keyspace,
            topics=self.topics,
            owners=self._owners,
            view=self.view,
            registry=registry,
            now_us=self.clock.now_us,
            rng=rng,
        )

    def _geo_parts(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> GeoParts:
        return GeoParts(
            broker=self,
            settings=self.settings,
            store=store,
            keyspace=keyspace,
            topics=self.topics,
            owners=self._owners,
            background=self.tasks,
            registry=registry,
            now_us=now_us,
            rng=rng,
        )

    def _log_parts(
        self,
        bookies: Bookies,
        log_settings: LogSettings,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> LogParts:
        settings = self.settings
        ledgers = LedgerClient(bookies, now_us=now_us, rng=rng, settings=_ledger_settings(settings), registry=registry)
        self.traffic, self.ensembles = ledgers.traffic, ledgers.ensembles
        cache = ReadCache(settings.cache_bytes)
        self._compaction = CompactionService(self.topics, self._owners, self._served_shards, registry)
        self.metrics.watch(read_cache_hits=lambda: cache.hits, read_cache_misses=lambda: cache.misses)
        return LogParts(
            ledgers=ledgers,
            ids=self.ids,
            cache=cache,
            settings=log_settings,
            now_us=self.clock.now_us,
            newest_rules=lambda topic: self.topics.known_retention(topic),
            trusts_clock=self.clock.is_trusted,
            tier=self.tier.parts,
            compaction=self._compaction.parts,
            tasks=self.tasks.group(),
            merging=MergeParts(settings.merge_segments, MergeMetrics(registry)),
            remembers_finished=self._knows_finished,
        )

    def _knows_finished(self) -> bool:
        return SAFE_DEFAULTS in self.features

    def default_retention_us(self) -> int:
        """Returns how long topics without a retention keep finished messages."""
        return int(self.settings.default_retention_s * 1_000_000) if self._knows_finished() else 0

    def _served_shards(self) -> ServedShards:
        return self.served

    def _follow_rules(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        now_us: Callable[[], int],
        registry: CollectorRegistry,
        identity_provider: Authenticate | None,
    ) -> None:
        """Creates the components that track cluster-wide settings: feature level, bookie drains, access and schemas."""
        self.features = EnabledFeatures(store, keyspace)
        self._leaving = LeavingBookies(
            store, keyspace, bookies, lambda: self.tasks.spawn(self._leave_soon, "leave bookies")
        )
        self.metadata_space: MetadataSpaceTask = MetadataSpaceTask(
            store,
            keyspace,
            self.settings.metadata_quota_bytes,
            registry,
            self.clock.now_us,
            self.clock.is_trusted,
        )
        audit = AuditLog(registry, Path(self.settings.audit_file) if self.settings.audit_file else None)
        self.access: AccessView = AccessView(
            store, keyspace, now_us, audit, self.settings.access_max_age_s, identity_provider=identity_provider
        )
        self.access_admin = AccessAdmin(store, keyspace, self.access, now_us, self.clock.is_trusted, self.settings)
        self.schemas = SchemaRegistry(store, keyspace, self.settings.kafka_namespace)
        last_known = SchemaRegistry(self.topics.last_known, keyspace, self.settings.kafka_namespace)
        self.registries = Registries(self.schemas, last_known, lambda: self.is_cut_off)
        if self.settings.isolate_tenants:
            last_known.isolate_tenants(self.access)
            self.schemas.isolate_tenants(self.access)

    def _make_shard_components(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        parts: LogParts,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        """Creates the components that open, serve, close and delete this broker's shards, and that look topics up."""
        self.served = ServedShards(
            ownership=self.ownership,
            topics=self.topics,
            parts=parts,
            metrics=self.metrics,
            budget=self.budget,
            pending_bytes_max=self.settings.pending_bytes,
            address_of=self._address_of,
            on_received=lambda shard: self.changes.shard_received(shard),
        )
        self.accounts = Accounts(self.topics.limits, self.metrics.limits)
        self.topics.on_policy = self.served.revisit
        self.record_cache = RecordCache(store, keyspace, self.tasks)
        self.lag_task = self._lag_task(ClusterRecords(store, keyspace), parts.now_us)
        self.controlled = self._controlled(store, keyspace, parts.now_us)
        self.policy_notices = PolicyNotices(self.served, self.controlled.of)
        self.idle_shards = IdleShards(self.served, self.ownership, parts, self.metrics)
        self._unused_names = UnusedNames(store, keyspace)
        self.topics.producers.on_added = self._unused_names.name_added
        self.delay_limit = DelayLimit(self.served)
        self.deletions = TopicDeletions(self.topics, self.served, rng)
        self.schedules = Schedules(
            served=self.served,
            ownership=self.ownership,
            view=self.view,
            topics=self.topics,
            now_us=now_us,
            describe=self._owners.describe,
            exchange_term=lambda namespace: self.geo.exchange_term(namespace),
        )
        self.transactions = Transactions(
            broker=self,
            store=store,
            keyspace=keyspace,
            registry=registry,
            now_us=self.clock.now_us,
            rng=rng,
            join_named=self._groups.join_transaction,
        )
        self.sizes = SizeLimits(self.topics, self.settings.max_message_bytes, self._check_peer)
        self._resolver = Resolver(
            topics=self.topics,
            ownership=self.ownership,
            address=self._owner_address,
            brokers=self._broker_addresses,
            sizes=self.sizes,
            is_schedule=self.schedules.exists,
            names=KnownTopicNames(self.topics.last_known, keyspace),
            kafka_namespace=self.settings.kafka_namespace,
            knows_finished=self._knows_finished,
        )
        self._topic_watches = TopicWatches(self.topics, self.ownership)
        self._similar_names = SimilarNames(store, keyspace)

    def _make_restores(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        parts: LogParts,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        """Creates the admin handlers that restore topics from archives and from deleted data."""
        namespace = self.settings.kafka_namespace
        restore = RestoreParts(
            tier=self.tier,
            topics=self.topics,
            metadata=store,
            keyspace=keyspace,
            ids=self.ids,
            kafka_namespace=namespace,
            now_us=now_us,
            rng=rng,
            metrics=RestoreMetrics(registry),
        )
        self._archive_admin = ArchiveAdmin(restore, parts.ledgers, self.tasks, self.transactions.aborted)
        undo = UndoParts(restore, parts.ledgers, parts.settings, self._owners, self._groups, self.default_retention_us)
        self._undo_admin = UndoAdmin(undo, self.deletions, self.tasks)

    def _controlled(
        self, store: MetadataStore, keyspace: Keyspace, now_us: Callable[[], int]
    ) -> ControlledSubscriptions:
        return ControlledSubscriptions(
            store,
            keyspace,
            self.topics,
            self.metrics.controls,
            has_session=lambda: self.ownership.session is not None,
            now_us=now_us,
        )

    def _lag_task(self, records: ClusterRecords, now_us: Callable[[], int]) -> LagTask:
        stored = StoredLags(
            records=records,
            view=self.view,
            ownership=self.ownership,
            served=self.served,
            topics=self.topics,
            on_shard_count=self.record_cache.start_if_large,
        )
        return LagTask(
            served=self.served,
            metrics=self.metrics,
            stored=stored,
            now_us=now_us,
            notices=self._notices,
            groups=self._groups,
            failing_tasks=self.tasks.problems,
            link_problems=lambda: [*self.fitness.problems(), *self.detector.problems()],
            is_served_by_peer=lambda topic, name: self.geo.subscriptions.is_served_by_peer(topic, name),
        )

    def _make_placement_and_admin(
        self, store: MetadataStore, keyspace: Keyspace, bookies: Bookies, now_us: Callable[[], int], rng: random.Random
    ) -> None:
        """Creates placement and the admin handlers. Automatic resharding uses the same handler as an operator does."""
        self.placement = Placement(
            settings=self.settings,
            store=store,
            keyspace=keyspace,
            ids=self.ids,
            view=self.view,
            ownership=self.ownership,
            served=self.served,
            idle_shards=self.idle_shards,
            topics=self.topics,
            peers=self.peers,
            metrics=self.metrics,
            tasks=self.tasks,
            reshard=lambda request: reshards.execute(request),
            now_us=now_us,
            rng=rng,
        )
        reshards: ReshardAdmin = ReshardAdmin(
            self.topics, self._owners, self.placement.reshard_task, self.view, self.peers, rng
        )
        self.reshard: Reshard = reshards.execute
        reports = BrokerReports(self.settings.id, self.view, self.peers)
        self._rate_shares = RateShares(self.accounts, reports)
        self._subscription_rates = SubscriptionRates(self._owners)
        self.group_reports = GroupReports(self.topics, self._owners, reports, self._groups)
        self.yielding = YieldingTask(self.served, bookies, self.group_reports, now_us)
        self._admin = admin_parts(
            self,
            store=store,
            keyspace=keyspace,
            bookies=bookies,
            owners=self._owners,
            reports=reports,
            reshards=reshards,
            now_us=now_us,
            rng=rng,
        )

    def _make_failure_detection(self, store: MetadataStore, keyspace: Keyspace, bookies: Bookies) -> None:
        sessions, probes = Sessions(store, keyspace, (ELECTION, leader.ELECTION)), BookieProbes(bookies, self.ownership)
        self.detector = DetectorTask(
            lease_s=self.settings.lease_s,
            view=self.view,
            ownership=self.ownership,
            peers=self.peers,
            bookies=probes,
            sessions=sessions,
            tasks=self.tasks,
        )
        self.fitness = FitnessTask(
            settings=self.settings,
            view=self.view,
            ownership=self.ownership,
            served=self.served,
            peers=self.peers,
            bookies=probes,
            sessions=sessions,
            detector=self.detector,
            tasks=self.tasks,
        )
        report_takeovers(self.settings.id, self.view, self.metrics.detection.takeovers)
        self.metrics.detection.unfit.set_function(lambda: bool(self.ownership.unfit))

    @property
    def _detects_failures(self) -> bool:
        """Whether failure detection runs. A broker without an address is the only one in its cluster."""
        return self.settings.failure_detection and bool(self.address)

    def _api(self, store: MetadataStore, keyspace: Keyspace) -> BrokerApi:
        lookup = Lookup(
            topics=self.topics,
            shards=self.served,
            view=self.view,
            ownership=self.ownership,
            peers=self.peers,
            own_address=lambda: self.address,
            is_cut_off=lambda: self.is_cut_off,
        )
        self._inherited_keys = InheritedKeys(self._owners)
        keys = IdempotencyKeys(self.topics, self.metrics.idempotency, self._inherited_keys.ask_parent)
        publishing = Publishing(
            lookup=lookup,
            topics=self.topics,
            access=self.access,
            budget=self.budget,
            sizes=self.sizes,
            idempotency=keys,
        )
        limits, geo = LimitAdmin(self.topics.limits), self.geo
        self._local_calls = LocalCalls()
        return BrokerApi(
            lookup=lookup,
            publishing=publishing,
            consuming=Consuming(lookup, self.topics, self.accounts),
            transactions=self.transactions,
            groups=GroupServices(
                self.group_reports.measure,
                self._owners.surviving_offset,
                geo.groups.move,
                geo.subscriptions.is_exchanged,
            ),
            admin=Administration(
                partitions=self.partitions,
                delete_topic=self.delete_topic,
                configure_limits=limits.configure,
                grants=self.access_admin,
                tier=self.tier,
                call=self._local_calls,
                describe_shard=self._owners.describe,
            ),
            schemas=TopicSchemas(self.registries),
            topics=self.topics,
            ids=self.ids,
            access=self.access,
            authorizer=self.authorizer,
            accounts=self.accounts,
            settings=self.settings,
            features=self.features,
            metrics=self.metrics,
            tasks=self.tasks,
            now_us=self.clock.now_us,
        )

    def _change_fan_out(self) -> ChangeFanOut:
        return ChangeFanOut(
            is_serving=lambda: self._serving,
            view=self.view,
            topics=self.topics,
            ownership=self.ownership,
            served=self.served,
            takeovers=self.placement.takeovers,
            resolver=self._resolver,
            expected_shards=self.placement.expected_shards,
            drainer=self.placement.drainer,
            deletions=self.deletions,
            schedules=self.schedules,
            background=self.tasks,
        )

    # --- start and stop ---

    async def _start(
        self, cluster_id: str, http_address: str, schedule_target: Callable[[BrokerLinks], ScheduleTarget] | None
    ) -> None:
        await self.features.read()
        await self.clock.start()
        await self.access.start(self.tasks)
        self._watch_sizes()
        self.served.features = (
            self.schedules,
            self.transactions,
            self.geo.senders,
            self.geo.subscriptions,
            self.lag_task,
            self.policy_notices,
            self._subscription_rates,
            self.api.publishing.idempotency,
        )
        self.changes.subscribe()
        services = self._services()
        self._local_calls.use(services)
        await self.ports.open(services, self.authorizer, cluster_id)
        if schedule_target is not None:
            self.schedules.target = schedule_target(self.ports.links)
        registration = BrokerRegistration(
            self.settings.id,
            self.address,
            VERSION,
            http_address,
            features=FEATURES,
            tls_address=self.tls_address,
            internal_address=self.ports.internal_address,
            certificate_address=self.ports.certificate_address,
            plain_metadata=self.settings.plain_metadata,
            port_risk=port_risk(self.settings),
            heartbeats=self._detects_failures,
            replicas=Replicas(self.settings.ensemble_size, self.settings.write_quorum, self.settings.ack_quorum),
        )
        for protocol in self.protocols:
            registration = await protocol.listen(self.api, registration)
        await self.ownership.register(registration)
        await self.view.start(self.tasks)
        await self.topics.start(self.tasks)
        await self._leaving.start(self.tasks)
        self._serving = True
        for protocol in self.protocols:
            await protocol.serve()
        self._start_tasks()
        self.geo.start()
        log.info("broker is ready", broker=self.settings.id, address=self.address)

    async def stop(self) -> None:
        """Completes accepted requests, hands off every shard and ends the session.

        Call this exactly once, even after a failed start.
        """
        self._serving = False
        await self.tasks.stop()
        await self.placement.takeovers.stop()
        await self.ownership.leave()
        self._resolver.everything_changed()
        self._topic_watches.end_all()
        await self.placement.hand_off_all()
        await self.transactions.stop()
        await self.geo.stop()
        if self.schedules.target is not None:
            await self.schedules.target.close()
        for protocol in self.protocols:
            await protocol.stop()
        await self.ports.close(STOP_GRACE_S)
        await self.ownership.close()
        await self.topics.close()
        await self._leaving.close()
        await self.access.close()
        await self.view.close()
        await self.peers.close()

    @property
    def port(self) -> int:
        return self.ports.port

    @property
    def address(self) -> str:
        return self.ports.address

    @property
    def tls_address(self) -> str:
        return self.ports.tls_address

    @property
    def is_serving(self) -> bool:
        return self._serving

    @property
    def is_cut_off(self) -> bool:
        """Whether the broker is serving without a session, presumably because the metadata store is unavailable."""
        return self._serving and self.ownership.session is None

    def stop_s(self) -> float:
        """How long `stop` may take."""
        return self.settings.stop_s or stop_s_for(len(self.served))

    def problems(self) -> list[str]:
        """Returns readable reasons why this broker is not ready, or an empty list if it is ready."""
        if not self._serving:
            return [f"broker {self.settings.id} is starting or stopping"]
        if self.ownership.session is None:
            return [f"broker {self.settings.id} has no session: the metadata store does not respond"]
        return self.fitness.problems()

    async def _check_peer(self, namespace: GeoNamespace) -> None:
        connection, _ = await self.geo.connections.to(namespace)
        await connection.check_large_messages()

    def _notices(self) -> list[str]:
        of_protocols = [notice for protocol in self.protocols for notice in protocol.notices()]
        return [
            *self.ports.notices(self.access.mode),
            *self.transactions.notices(),
            *self.yielding.notices(),
            *of_protocols,
        ]

    def _watch_sizes(self) -> None:
        self.metrics.watch(
            pending_bytes=lambda: self.budget.used_bytes,
            batches_waiting=lambda: self.api.publishing.admission.waiting,
            delayed_batches=lambda: self.api.publishing.admission.delayed,
            large_batches=lambda: len(self.api.publishing.turns.granted),
            large_batches_waiting=lambda: len(self.api.publishing.turns.waiting),
            served_shards=lambda: len(self.served),
            shards_at_rest=lambda: self.served.idle_count,
            owned_shards=lambda: len(self.ownership.mine()),
            access_age=lambda: int(self.access.age_s),
            anonymous_streams=lambda: self.access.anonymous_streams,
        )
        self.metrics.returned.watch(
            lambda: sum(shard.delayed_messages for shard in self.served if SchedulerTask not in shard.work),
            lambda: sum(shard.leased_messages for shard in self.served),
        )
        self.metrics.tasks.failing.set_function(lambda: len(self.tasks.problems()))
        self.metrics.schedules.watch(lambda: self.schedules.messages, lambda: self.schedules.late_s)
        self.metrics.cuts.watch(
            sealed_shards=lambda: sum(shard.is_sealed for shard in self.served),
            blocked_subscriptions=lambda: sum(shard.blocked_subscriptions for shard in self.served),
        )

    def _session_lost(self) -> None:
        self.changes.session_lost()
        self._topic_watches.end_all()

    # --- what the components use ---

    async def shard(self, topic: str, shard_id: int) -> ServedShard:
        return await self.api.lookup.shard(topic, shard_id)

    def next_opening(self) -> int:
        return self.api.publishing.next_opening()

    async def delete_topic(self, topic: str) -> None:
        await self.deletions.delete(topic)

    # --- wiring ---

    def _services(self) -> list[Service]:
        guard = CallGuard(lambda: self._serving, self.ownership, self.metrics, self._similar_names)
        placement = self.placement
        components = (
            *(self._native, self._resolver, self._topic_watches, self.transactions, SchemaCalls(self.registries)),
            *(*self._admin, self._archive_admin, self._undo_admin, self.access_admin, *self.geo.rpc_components()),
            *(placement.balance_task, placement.hand_off_task, placement.expected_shards, self._inherited_keys),
            *(*self._compaction.handlers, self.lag_task, self._rate_shares, self.detector, self.fitness),
            self._subscription_rates,
        )
        files = geo_pb2, geo_admin_pb2, transactions_pb2, schemas_pb2, broker_pb2, admin_pb2, access_pb2, detection_pb2
        descriptors = [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]
        return services_of(descriptors, components, guard.wrap)

    def _address_of(self, owner: Owner) -> str:
        living = self.view.living(owner)
        return "" if living is None else living.address

    def _broker_addresses(self) -> list[str]:
        return [broker.address for broker in self.view.brokers() if not broker.leaving]

    def _owner_address(self, shard_id: int) -> str:
        """Returns the address of the shard's owner. During a hand-off, this is already the new owner's address."""
        shard = self.served.get(shard_id)
        return self.view.address(shard_id) if shard is None else shard.owner or self.address

    # --- in the background ---

    def _start_tasks(self) -> None:
        tasks, balance = self.tasks, self.placement.balance_task
        stalls = StallWatch(self.served, self.metrics.returned.stalled_seconds)
        tasks.every(clock_task.CHECK_S, self.clock.round, "check the clock")
        tasks.every(self.settings.trim_interval_s, self._trim_round, "trim")
        tasks.every(self.settings.trim_interval_s, self.yielding.round, "yield finished messages")
        tasks.every(FORGET_INTERVAL_S, self._forget_producers, "forget producers")
        tasks.every(FORGET_INTERVAL_S, self._forget_producer_names, "forget producer names")
        tasks.every(metadata_space_task.MEASURE_S, self.metadata_space.round, "measure the metadata store")
        tasks.every(REPLACED_INTERVAL_S, self._check_replaced, "check for replacement")
        tasks.every(STREAMS_CHECKED_S, self.access.check_streams, "end streams without a valid token")
        tasks.every(lag_task.MEASURE_S, self.lag_task.measure, "measure consumer lag", at_once=True)
        tasks.every(stored_lags.REFRESH_S, self.lag_task.stored.refresh, "read the lag of closed shards")
        tasks.every(controlled.REFRESH_S, self.controlled.refresh, "find paused subscriptions", at_once=True)
        tasks.every(stall_watch.CHECK_S, stalls.check, "notice stalled subscriptions")
        tasks.every(SAMPLE_S, balance.measure, "measure loads", at_once=True)
        tasks.keep_running(self.features.follow, "follow the feature level")
        tasks.keep_running(self._rate_shares.run, "share rate limits")
        tasks.keep_running(self.changes.sweep_regularly, "sweep")
        tasks.keep_running(self.placement.drainer.run, "drain")
        tasks.keep_running(balance.lead, "balance")
        tasks.keep_running(lambda: self.tier.start_when_used(tasks), "wait for an object store")
        tasks.keep_running(self.geo.senders.run, "open shards with unsent messages")
        if self._detects_failures:
            self.detector.start()
            self.fitness.start()

    async def _trim_round(self) -> None:
        self.delay_limit.check()
        await self.served.trim(self._leaving.bookies(), skip_quiet=True)
        await self.placement.retirement.retire_empty()
        is_handing_off = self.placement.hand_off_task.is_handing_off
        await self.idle_shards.close_unused(self.settings.rest_after_s, is_handing_off, only_awake=True)
        for _ in self.served.dormant.settle(self.settings.rest_after_s):
            await asyncio.sleep(0)
        await self.idle_shards.open_due()
        self.served.free_closed()

    async def _leave_soon(self) -> None:
        """Ends the open ledgers on a drained bookie, so that a short drain need not wait for the next trim round."""

        async def leave(shard: ServedShard) -> None:
            if not shard.released.is_set():
                shard.log.leave_bookies(self._leaving.bookies())

        await asyncio.sleep(LEAVE_AFTER_S)
        await self.served.for_each(leave)

    async def _check_replaced(self) -> None:
        """Polls the bookies for fenced shards while there is no session, since no watch reports takeovers then."""
        if self.ownership.session is None:
            await self.served.release_fenced()

    async def _forget_producer_names(self) -> None:
        if self.clock.is_trusted():
            with suppress(MetadataError):  # Other tasks report an outage.
                await self._unused_names.forget(self.clock.now_us)

    async def _forget_producers(self) -> None:
        for shard in self.served.dormant.awake():
            shard.forget_producers()
            await asyncio.sleep(0)  # A large producer table takes a while, so yield after each shard.


def _ledger_settings(settings: BrokerSettings) -> LedgerSettings:
    return LedgerSettings(
        ensemble_size=settings.ensemble_size,
        write_quorum=settings.write_quorum,
        ack_quorum=settings.ack_quorum,
        rack=settings.rack,
        segment_bytes=settings.segment_bytes,
    )


def _log_settings(settings: BrokerSettings) -> LogSettings:
    return LogSettings(
        segment_bytes=settings.segment_bytes,
        segment_s=settings.segment_s,
        default_retention_s=settings.default_retention_s,
    )
