"""Validates placement policies, and finds the replication settings that a cluster's policies use.

A placement policy sets a topic's ensemble size and quorums, and says whether its replicas must be in different racks
(*strict* placement) or only should be.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

import structlog

from magnetar.catalog.policy import InvalidPolicy, policy_of, resolved
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.ledger.placement.promises import Promises
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_broker, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    BrokerRegistration,
    PlacementPolicy,
    Policy,
    Replicas,
    ShardRecord,
    TopicRecord,
)
from magnetar.metadata.store import MetadataStore
from magnetar.node.wording import number_of

ENSEMBLE_SIZE_MAX = 16
"""The largest ensemble size that a policy may set. The broker setting `ensemble_size` has the same limit."""

CLUSTER = "the cluster"
TOPICS_PER_PAGE = 50
"""A server that reads all topics serves its clients between two pages."""

log = structlog.get_logger("magnetar.catalog")


@dataclass(frozen=True, slots=True)
class ReplicationsInUse:
    """The replication settings that the policies of a cluster use.

    Attributes:
        scopes: Maps each distinct replication setting to the widest scope that uses it, such as "namespace
            public/default".
        strict_shards: The topic of each shard whose policy asks for strict placement.
    """

    scopes: Mapping[Replication, str] = field(default_factory=dict)
    strict_shards: Mapping[int, str] = field(default_factory=dict)

    @property
    def of_cluster(self) -> Replication:
        """The replication setting of the topics that inherit the cluster's policy."""
        return next(replication for replication, scope in self.scopes.items() if scope == CLUSTER)


def bookies_needed(wanted: Replication) -> str:
    """Describes the bookies that a fully replicated ledger needs."""
    bookies = number_of(wanted.replicas.ensemble_size, "writable bookie")
    if not wanted.rack_members_max:
        return bookies
    return f"{bookies} in named racks, counting at most {wanted.rack_members_max} per rack"


def placement_for(record: TopicRecord, applied: PlacementPolicy, default: Replicas) -> PlacementPolicy:
    """Returns the topic's effective placement, with the ack quorum raised to its `min.insync.replicas`.

    The write quorum limits that setting, as the replication factor does in Kafka 4.
    """
    replicas = applied.replicas or default
    wanted = min(int(dict(record.kafka_settings).get("min.insync.replicas", 1)), replicas.write_quorum)
    return replace(applied, replicas=replace(replicas, ack_quorum=wanted)) if wanted > replicas.ack_quorum else applied


def check_placement(applied: PlacementPolicy, default: Replicas) -> None:
    """Validates an effective placement policy. Raises InvalidPolicy."""
    replicas = applied.replicas or default
    if not ENSEMBLE_SIZE_MAX >= replicas.ensemble_size >= replicas.write_quorum >= replicas.ack_quorum >= 1:
        raise InvalidPolicy(
            f"replicas must satisfy {ENSEMBLE_SIZE_MAX} >= ensemble size >= write quorum >= ack quorum >= 1: use "
            f"numbers such as 3/3/2 (replicas=`{replicas}`)"
        )
    if Replication.of_policy(applied, default).replicas != replicas:
        raise InvalidPolicy(
            "strict placement needs an ack quorum of at least 2 and a write quorum that equals the ensemble size: set "
            f"replicas such as 3/3/2, or set racks to prefer (replicas=`{replicas}`)"
        )


def replication_of(record: TopicRecord, policies: Mapping[str, Policy], default: Replicas) -> Replication:
    """Returns a topic's effective replication setting."""
    return Replication.of_policy(placement_for(record, policy_of(record, policies).placement, default), default)


def policy_scopes(policies: Mapping[str, Policy], default: Replicas) -> dict[Replication, str]:
    """Returns `ReplicationsInUse.scopes` for the cluster and its namespaces, without topics."""
    cluster = policies.get("", Policy())
    scopes = {Replication.of_policy(cluster.placement, default): CLUSTER}
    for namespace, policy in policies.items():
        applied, _ = resolved({"namespace": policy, "cluster": cluster})
        scopes.setdefault(Replication.of_policy(applied.placement, default), f"namespace {namespace}")
    return scopes


async def replication_scopes(store: MetadataStore, keyspace: Keyspace, default: Replicas) -> dict[Replication, str]:
    """Reads all policies and topics, and returns `ReplicationsInUse.scopes`. Raises MetadataUnavailable."""
    policies = await PolicyRecords(store, keyspace).all()
    scopes = policy_scopes(policies, default)
    async for item in listing.items(store, keyspace.topics_prefix()):
        record = decode_topic(item.value)
        if not record.deleting:
            scopes.setdefault(replication_of(record, policies, default), f"topic {record.topic}")
    return scopes


def defaults_of(brokers: Iterable[BrokerRegistration]) -> set[Replicas]:
    """Returns the default replicas that the brokers have registered."""
    return {broker.replicas for broker in brokers if broker.replicas is not None}


def promised_by(record: TopicRecord, policies: Mapping[str, Policy], defaults: Collection[Replicas]) -> Replicas | None:
    """Returns the replicas that a topic demands, with the highest of the defaults. Returns None if they are unknown."""
    default = max(defaults, key=lambda one: (one.write_quorum, one), default=None)
    default = policy_of(record, policies).placement.replicas or default
    return None if default is None else replication_of(record, policies, default).replicas


async def read_promises(store: MetadataStore, keyspace: Keyspace) -> Promises:
    """Reads the replicas that each shard demands. Raises MetadataUnavailable or DamagedRecord.

    The shards of a topic whose record is damaged are undecided, so that the other topics still get their copies.
    """
    policies = await PolicyRecords(store, keyspace).all()
    brokers = [decode_broker(item.value) async for item in listing.items(store, keyspace.brokers_prefix())]
    defaults, by_shard, undecided = defaults_of(brokers), dict[int, Replicas](), set[int]()
    damaged: set[str] = set()
    async for item in listing.items(store, keyspace.topics_prefix(), page_keys=TOPICS_PER_PAGE):
        try:
            record = decode_topic(item.value)
        except DamagedRecord as reason:
            log.warning("a topic's ledgers cannot be compared with its policy", key=item.key, reason=str(reason))
            damaged.add(item.key)
            continue
        shards = [] if record.deleting else [shard.shard_id for shard in record.shards]
        if (replicas := promised_by(record, policies, defaults)) is not None:
            by_shard.update(dict.fromkeys(shards, replicas))
        if len(defaults) != 1 and policy_of(record, policies).placement.replicas is None:
            undecided.update(shards)
    if damaged:
        async for shard in ClusterRecords(store, keyspace).shards():
            if isinstance(shard, ShardRecord) and keyspace.topic(shard.topic) in damaged:
                undecided.add(shard.shard_id)
    return Promises(by_shard, undecided)
