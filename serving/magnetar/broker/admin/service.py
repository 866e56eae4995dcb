"""The admin service of a broker, with one component for each command group of `magnetar` (`topics.py` and so on).

Any broker can respond for the whole cluster. It asks a shard's owner for anything that the records in the metadata
store do not contain (`stats/shard_owners.py`).
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from magnetar.auth.authorizer import AccessView
from magnetar.auth.checking import AccessChecks
from magnetar.auth.group_acl_admin import GroupAclAdmin
from magnetar.auth.open_gateways import OpenGateways
from magnetar.broker.admin.bookies import BookieAdmin
from magnetar.broker.admin.brokers import BrokerAdmin
from magnetar.broker.admin.compaction import CompactionAdmin
from magnetar.broker.admin.feature_level import LevelAdmin
from magnetar.broker.admin.group_offsets import GroupOffsetAdmin
from magnetar.broker.admin.health import HealthAdmin
from magnetar.broker.admin.ledgers import LedgerAdmin
from magnetar.broker.admin.limits import LimitAdmin
from magnetar.broker.admin.locate import LocatingAdmin
from magnetar.broker.admin.losses import LossAdmin
from magnetar.broker.admin.messages import MessageAdmin
from magnetar.broker.admin.policies import PolicyAdmin
from magnetar.broker.admin.rebalance import RebalanceAdmin
from magnetar.broker.admin.repair import RepairAdmin
from magnetar.broker.admin.reshard import ReshardAdmin
from magnetar.broker.admin.subscriptions.controls import ControlAdmin
from magnetar.broker.admin.subscriptions.explain import ExplainAdmin
from magnetar.broker.admin.subscriptions.lifecycle import SubscriptionAdmin
from magnetar.broker.admin.tier import TierAdmin
from magnetar.broker.admin.topics import TopicAdmin
from magnetar.broker.admin.traffic import TrafficAdmin
from magnetar.broker.admin.unused_topics import UnusedTopics
from magnetar.broker.geo.service import GeoReplication
from magnetar.broker.health.clock_task import ClockTask
from magnetar.broker.health.held_shards import HeldShards
from magnetar.broker.health.metadata_space_task import MetadataSpaceTask
from magnetar.broker.health.overview import Overview
from magnetar.broker.health.policy_notices import PolicyNotices
from magnetar.broker.health.ports import PortChecks
from magnetar.broker.health.record_cache import RecordCache
from magnetar.broker.health.storage_reports import StorageReports
from magnetar.broker.stats.controlled import ControlledSubscriptions
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.lag_task import LagTask
from magnetar.broker.stats.open_ledgers import OpenLedgers
from magnetar.broker.stats.overview import OverviewAdmin
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import OwningBroker, ShardOwners
from magnetar.broker.tier.service import TierService
from magnetar.broker_api.size_limits import SizeLimits
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.placement import read_promises
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.pacing.traffic_reports import TrafficReports
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.transport.probe import write_rates
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import EnabledFeatures, feature_blocker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import Replicas
from magnetar.metadata.store import MetadataStore
from magnetar.node.memory_limit import memory_notices
from magnetar.node.settings import BrokerSettings
from magnetar.placement.balancing.operations import ShardOperations
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.idle_shards import IdleShards
from magnetar.placement.placement import Placement
from magnetar.placement.served_shards import ServedShards
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.repair.rebalance.requests import RebalanceRequests


class AdministeredBroker(OwningBroker, Protocol):
    """What the service needs of its broker."""

    traffic: TrafficReports
    settings: BrokerSettings
    access: AccessView
    topics: TopicCatalog
    partitions: PartitionRecords
    view: ClusterView
    served: ServedShards
    lag_task: LagTask
    controlled: ControlledSubscriptions
    policy_notices: PolicyNotices
    record_cache: RecordCache
    placement: Placement
    clock: ClockTask
    metadata_space: MetadataSpaceTask
    tier: TierService
    sizes: SizeLimits
    idle_shards: IdleShards
    features: EnabledFeatures
    group_reports: GroupReports
    geo: GeoReplication

    def default_retention_us(self) -> int: ...

    @property
    def is_cut_off(self) -> bool: ...

    async def delete_topic(self, topic: str) -> None: ...


def _storage_reports(
    broker: AdministeredBroker, bookies: Bookies, store: MetadataStore, reports: BrokerReports, gateways: OpenGateways
) -> StorageReports:
    def notices() -> list[str]:
        return [*broker.placement.autoscale_task.notices, *broker.policy_notices.notices()]

    def memory() -> list[str]:
        return memory_notices(broker.settings, embedded_bookies=sum(not one.address for one in bookies.registered()))

    space = broker.metadata_space
    return StorageReports(
        lambda: broker.served, bookies, store, reports, notices, broker.clock, memory, space, gateways
    )


def admin_parts(
    broker: AdministeredBroker,
    *,
    store: MetadataStore,
    keyspace: Keyspace,
    bookies: Bookies,
    owners: ShardOwners,
    reports: BrokerReports,
    reshards: ReshardAdmin,
    now_us: Callable[[], int],
    rng: random.Random,
) -> Sequence[object]:
    settings, topics, records = broker.settings, broker.topics, ClusterRecords(store, keyspace)
    promises = partial(read_promises, store, keyspace)
    rebalances = RebalanceRequests(store, keyspace, now_us=now_us, rng=rng, promises=promises)
    shard_operations = ShardOperations(store, keyspace, rebalances, broker.view, broker.peers)
    open_ledgers, rates = OpenLedgers(lambda: broker.served, reports), partial(write_rates, bookies)
    replicas = Replicas(settings.ensemble_size, settings.write_quorum, settings.ack_quorum)
    bookie_admin = BookieAdmin(store, keyspace, replicas, now_us, open_ledgers.bytes_held, rates)
    groups, own_loads = broker.group_reports, broker.placement.balance_task.load_report
    gateways = OpenGateways()
    storage = _storage_reports(broker, bookies, store, reports, gateways)
    tier = TierAdmin(broker.tier, topics, store, keyspace, reports, now_us, rng)
    unused, namespace_seen = UnusedTopics(topics, records, owners, reshards.execute), broker.access.seen_namespace
    return (
        GroupAclAdmin(store, keyspace, broker.access, groups.names),
        AccessChecks(broker.access, settings.kafka_namespace, broker.features, gateways),
        *(owners, tier, open_ledgers, storage, groups),
        TopicAdmin(topics, broker.partitions, records, owners, broker.delete_topic, unused, namespace_seen),
        reshards,
        _policy_admin(broker, store, keyspace, bookies, replicas),
        CompactionAdmin(topics, owners),
        LimitAdmin(topics.limits),
        SubscriptionAdmin(topics, owners, groups, now_us),
        ControlAdmin(topics, owners, groups, now_us, partial(feature_blocker, store, keyspace, SAFE_DEFAULTS)),
        GroupOffsetAdmin(topics, owners, groups.own),
        ExplainAdmin(topics, owners, groups, now_us),
        MessageAdmin(topics, owners, groups, lambda: broker.geo, broker.features),
        LocatingAdmin(topics, records, owners),
        LedgerAdmin(topics, records, bookies),
        LossAdmin(store, keyspace, bookies, owners, broker.idle_shards, broker.tier.access, topics),
        BrokerAdmin(store, keyspace, now_us),
        PortChecks(settings, store, keyspace, bookies, reports),
        bookie_admin,
        RepairAdmin(store, keyspace, broker.tier.access, broker.traffic.paces),
        LevelAdmin(store, keyspace, broker.features, lambda: not broker.is_cut_off, storage.open_gateways, now_us),
        TrafficAdmin(reports, own_loads, broker.lag_task.unattended),
        OverviewAdmin(settings, records, keyspace, reports, open_ledgers, groups, own_loads),
        RebalanceAdmin(topics, rebalances, shard_operations, bookie_admin, bookies, store, keyspace),
        HealthAdmin(
            store,
            keyspace,
            records,
            broker.record_cache,
            bookies,
            replicas,
            reports,
            broker.lag_task.unattended,
            storage,
            HeldShards(topics, store, keyspace, now_us),
            broker.access,
            tier,
            lambda findings: broker.geo.status.add_to(findings),
            Overview(reports, own_loads, OperationRecords(store, keyspace)),
            now_us,
            owners,
            broker.controlled,
        ),
    )


def _policy_admin(
    broker: AdministeredBroker, store: MetadataStore, keyspace: Keyspace, bookies: Bookies, replicas: Replicas
) -> PolicyAdmin:
    of_broker = broker.tier, broker.sizes, broker.record_cache, broker.default_retention_us
    return PolicyAdmin(broker.topics, store, keyspace, bookies, replicas, *of_broker)
