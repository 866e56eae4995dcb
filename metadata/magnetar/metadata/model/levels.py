"""The cluster's feature level, which determines the formats and semantics that servers of any version may use.

1. Each broker and each bookie lists the features that it supports in its registration.
2. A feature is used once all registered servers support it and the cluster has reached the feature's level. Until a new
   feature is first used, older versions can read everything that is stored, so a downgrade is safe.
3. An operator raises the level, up to what all servers support. The level never decreases. Each of the following
   constants names a feature, and its docstring says what the cluster does once the feature is enabled. A cluster
   without a stored level is at the first level. A new cluster starts at the level of the version that creates it.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

FIRST_LEVEL = 1
"""The level of a cluster that has none stored."""
BASE_LEVEL = 12
"""The lowest level at which this version runs."""
ELASTIC = "elastic"
"""Shards split and merge while their topic is in use."""

LOSSES = "losses"
"""Consumers skip the placeholder entries that replace lost entries."""

DELIVERY = "delivery"
"""Brokers store how often messages were delivered, and until when they are delayed."""

ACCESS = "access"
"""Brokers reject calls that no grant allows."""

KAFKA = "kafka"
"""Kafka clients publish and read: topics have partitions, and batches in Kafka's format."""

SCHEMAS = "schemas"
"""Brokers provide a schema registry."""

VIEW = "view"
"""A grant can give view-only access to the cluster."""

SCHEMA_MODES = "schema-modes"
"""The schema registry has modes, imported ids, the setting `normalize`, and subjects that are not topic names."""

CLOCK_CHECKPOINT = "clock-checkpoint"
"""A cluster on a single host stores the time regularly, to detect a jump of its clock across a restart."""

LIMITS = "limits"
"""Brokers enforce the limits of namespaces and principals."""

TIMESTAMP_BOUNDS = "timestamp-bounds"
"""The record of a segment has bounds for the timestamps of its messages."""

BALANCING = "balancing"
"""Bookies are balanced automatically, and a rebalance can drain bookies."""

PLACEMENT = "placement"
"""Policies set the quorums of ledgers, and a ledger's record can limit how many of its bookies share a rack."""

SCHEDULE_SENDERS = "schedule-senders"
"""Scheduled messages are stored with their sender, who may cancel them."""

TIERING = "tiering"
"""Shards keep their older segments in an object store."""

PARTITIONS = "partitions"
"""Partitions can be added to a topic."""

INCREMENTAL_GROUPS = "incremental-groups"
"""Kafka consumer groups can use `group.protocol=consumer`, whose members are stored in a new format."""

COMPACTION = "compaction"
"""Brokers rewrite the segments of compacted topics, and native batches can hold tombstones."""

TRANSACTIONS = "transactions"
"""Batches and acknowledgements can belong to transactions, whose outcomes are stored in cursor ledgers."""

EXCLUSIVE = "exclusive"
"""A topic can be restricted to one producer."""

GEO = "geo"
"""Namespaces can be replicated to another cluster, and batches can name the cluster in which they were published."""

IDENTITY = "identity"
"""Copies of messages keep the ids of their originals, and the record of a topic says where its copies came from."""

OLDER_VALUES = "older-values"
"""A shard looks for older values in other shards before it deletes messages, and records what its peer has received."""

PASSWORDS = "passwords"
"""The record of a token can hold the password of a SCRAM user."""

LEASES = "leases"
"""Cursors store the leases and the excused deliveries of queue messages, and subscriptions store their key order."""

STAMPS = "stamps"
"""Brokers store stamps and bookies store watermarks, which reveal a return to a snapshot."""

MAINTENANCE = "maintenance"
"""The repair settings can put bookies in maintenance, and say how long all bookies keep deleted ledgers."""

PROBES = "probes"
"""Brokers tell bookies that they reach them. Nothing durable depends on this, so bookies rely on it at any level."""

LAST_SEEN = "last-seen"
"""Brokers store when they last ran, so that a crashed broker can be reported."""

COMPARE_KEYS = "compare-keys"
"""A policy can stop partitions from comparing their keys before they delete messages."""

IDEMPOTENCY = "idempotency"
"""Batches can have idempotency keys, which shards store with their producer tables."""

FILTERS = "filters"
"""A subscription can have a filter."""

KAFKA_KEY_SLOTS = "kafka-key-slots"
"""A key-ordered queue shares out the keys of Kafka records, and stores their slots with delays and leases."""

PULSAR = "pulsar"
"""Pulsar's clients publish and read: batches, topics and subscriptions store what only those clients need."""

FILTER_CHANGES = "filter-changes"
"""The filter of a subscription can be replaced, and its record stores the former filters."""

PAYLOAD_CHECKSUMS = "payload-checksums"
"""Idempotency keys are stored with checksums of their payloads, and a policy can refuse a key with another payload."""

GENERATIONS = "generations"
"""Bookies store new entries in the order of their arrival."""

LEASE_RETURNS = "lease-returns"
"""Gateways ask brokers to end a lease without a failed attempt."""

UNDO = "undo"
"""Topics can be restored to an earlier time or erased, and a backup says how long bookies keep deleted ledgers."""

METADATA_COPY = "metadata-copy"
"""Bookies keep a copy of the metadata, and brokers wait until enough copies have a change before they rely on it."""

SEGMENT_MERGING = "segment-merging"
"""Brokers merge small segments, and the record of a merged ledger says which offsets it holds."""

UNUSED_NAMES = "unused-names"
"""Brokers delete the records of producer names that have not been registered for a long time."""

METADATA_SIZES = "metadata-sizes"
"""Brokers store samples of the metadata store's size, to forecast when it will be full."""

ESCAPED_NAMES = "escaped-names"
"""The names of topics and subscriptions can have escaped characters, such as `%3A`."""

PULSAR_EXTRAS = "pulsar-extras"
"""Pulsar's clients publish chunks, and the metadata records their tenants, their namespaces and their use of keys.

Native producers can use Pulsar's key hashes.
"""

REPLICATION_FACTORS = "replication-factors"
"""The record of a topic stores the replication factor that a Kafka client has requested."""

KAFKA_ACLS = "kafka-acls"
"""Kafka's ACLs are stored as they were given, including those for groups and transactional ids."""

RESTORED_TOPICS = "restored-topics"
"""The record of a restored topic names its sources and their shards, and can hide the topic from patterns."""

LARGE_MESSAGES = "large-messages"
"""A policy can allow messages and batches of up to 64 MiB, each of which bookies store as one entry."""

ADDED_COPIES = "added-copies"
"""Bookies add copies to closed ledgers that have fewer than their topic's policy demands."""

GROUP_ACLS = "group-acls"
"""An operator can require group ACLs, which then also apply to the names of subscriptions."""

SIZE_CEILINGS = "size-ceilings"
"""The limits of a namespace can cap the size of its messages."""

MORE_PRINCIPALS = "more-principals"
"""Grants, ACLs and limits can name the holders of client certificates and the groups of an identity provider."""
MERGED_RESTORES = "merged-restores"
"""A restore can replace the topic that has its name, and the record of a restored topic names its former shards."""

CORDONS = "cordons"
"""An operator can cordon bookies, which then receive no new data while other bookies can take it."""

SUBSCRIPTION_CONTROLS = "subscription-controls"
"""A subscription can be paused, and limited in rate and concurrency."""

SAFE_DEFAULTS = "safe-defaults"
"""Brokers and bookies apply the defaults of version 0.7.0, and store the fields that those need."""

FEATURE_LEVELS = {
    ELASTIC: 2,
    LOSSES: 2,
    DELIVERY: 3,
    ACCESS: 4,
    KAFKA: 4,
    SCHEMAS: 5,
    VIEW: 6,
    SCHEMA_MODES: 7,
    CLOCK_CHECKPOINT: 7,
    SCHEDULE_SENDERS: 7,
    PLACEMENT: 7,
    TIMESTAMP_BOUNDS: 7,
    LIMITS: 7,
    TIERING: 7,
    INCREMENTAL_GROUPS: 7,
    PARTITIONS: 7,
    PASSWORDS: 7,
    TRANSACTIONS: 7,
    EXCLUSIVE: 7,
    COMPACTION: 7,
    GEO: 7,
    LEASES: 8,
    IDENTITY: 8,
    OLDER_VALUES: 8,
    STAMPS: 8,
    BALANCING: 8,
    MAINTENANCE: 9,
    PROBES: 9,
    LAST_SEEN: 9,
    COMPARE_KEYS: 9,
    IDEMPOTENCY: 9,
    FILTERS: 9,
    KAFKA_KEY_SLOTS: 9,
    PULSAR: 9,
    METADATA_COPY: 10,
    GENERATIONS: 10,
    LEASE_RETURNS: 10,
    FILTER_CHANGES: 10,
    UNDO: 10,
    SEGMENT_MERGING: 10,
    PAYLOAD_CHECKSUMS: 10,
    UNUSED_NAMES: 10,
    METADATA_SIZES: 10,
    ESCAPED_NAMES: 10,
    PULSAR_EXTRAS: 10,
    REPLICATION_FACTORS: 11,
    KAFKA_ACLS: 11,
    RESTORED_TOPICS: 11,
    LARGE_MESSAGES: 11,
    ADDED_COPIES: 12,
    GROUP_ACLS: 12,
    SIZE_CEILINGS: 12,
    MORE_PRINCIPALS: 12,
    MERGED_RESTORES: 12,
    CORDONS: 12,
    SUBSCRIPTION_CONTROLS: 12,
    SAFE_DEFAULTS: 13,
}
"""The minimum feature level of each feature."""

FEATURES = tuple(FEATURE_LEVELS)
BOOKIE_FEATURES = (
    PLACEMENT,
    BALANCING,
    MAINTENANCE,
    METADATA_COPY,
    GENERATIONS,
    UNDO,
    SEGMENT_MERGING,
    LARGE_MESSAGES,
    ADDED_COPIES,
    MERGED_RESTORES,
    CORDONS,
    SAFE_DEFAULTS,
)
"""The features that bookies must support, too.

Bookies rewrite ledger records during repair, and an older bookie would drop the fields that it does not know.
"""
NEWEST_LEVEL = max(FEATURE_LEVELS.values())
"""The newest level that this version knows."""


def level_known(features: Collection[str], needed: Collection[str] = FEATURES) -> int:
    """Returns the highest feature level, up to NEWEST_LEVEL, that a server with these features supports."""
    unknown = [FEATURE_LEVELS[feature] for feature in needed if feature not in features]
    return min(unknown, default=NEWEST_LEVEL + 1) - 1


@dataclass(frozen=True, slots=True)
class Versions:
    """The cluster's level, and the features that each registered broker and bookie knows."""

    level: int
    brokers: Mapping[str, Collection[str]]
    bookies: Mapping[str, Collection[str]] = field(default_factory=dict)

    @property
    def possible_level(self) -> int:
        """The highest level to which the cluster can be raised."""
        levels = [level_known(features) for features in self.brokers.values()]
        levels += [level_known(features, BOOKIE_FEATURES) for features in self.bookies.values()]
        return max(self.level, min(levels, default=NEWEST_LEVEL))

    def too_old(self, level: int) -> list[str]:
        """Returns the brokers that do not support this level, or all brokers if this process does not know it."""
        return sorted(broker for broker, features in self.brokers.items() if level_known(features) < level)

    def old_bookies(self, level: int) -> list[str]:
        """Like `too_old`, but for bookies."""
        return sorted(name for name, features in self.bookies.items() if level_known(features, BOOKIE_FEATURES) < level)

    def oldest(self, level: int) -> str:
        """Names the servers that do not support this level, as in "broker a (and 2 more)", or returns ""."""
        old = [f"broker {name}" for name in self.too_old(level)] + [f"bookie {n}" for n in self.old_bookies(level)]
        return f"{old[0]} (and {len(old) - 1} more)" if len(old) > 1 else "".join(old)

    def enabled(self) -> list[str]:
        """Returns the features that the cluster's level allows."""
        return [feature for feature, level in FEATURE_LEVELS.items() if level <= self.level]

    def obstacle(self, feature: str) -> str:
        """Returns why the feature cannot be used and how to fix that, or "" if it can be used."""
        level = FEATURE_LEVELS[feature]
        if old := self.oldest(level):
            return f"{old} runs an older version: upgrade it first"
        if self.level < level:
            return (
                f"the cluster's feature level is {self.level}, which disables newer features so that a downgrade stays "
                "possible: raise the level first with `magnetar cluster level --raise`"
            )
        return ""
