"""Topics with partitions, for Kafka clients.

1. A partition is one shard. A partition number refers to the same shard for the lifetime of the topic, because clients
   store their positions by that number. The shards of such a topic therefore never split or merge (see `layout.py`).
2. A topic gets its partitions when it is created or when a Kafka client first uses it. Giving a topic partitions is a
   compare-and-set on the topic's record, and so is a split or merge. If the two operations race, the first succeeds and
   the second is rejected.
3. An added partition is a new shard without parents. It takes no slots from the other shards. Producers that choose
   partitions by a hash may send any key to it, so the shard's metadata gives it the whole range of slots. Key-ordered
   subscriptions divide that range among their consumers.
4. One transaction creates at most SHARDS_MAX shards. Kafka clients see only the first `record.partitions` shards, and
   only the last transaction raises that number, so clients never map keys to an intermediate number of partitions. A
   new topic has its final number from the start, and Kafka clients wait until it has that many shards.
5. In a topic that was created with partitions at level 13 or later, native producers choose a key's partition as
   Kafka's Java client does. In other topics they choose it by the key's slot, and never publish to added partitions.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from magnetar.catalog.layout import even_ranges, open_shards
from magnetar.metadata.model.records import (
    AutoScaling,
    LayoutShard,
    RetentionPolicy,
    ShardRecord,
    ShardState,
    TieringPolicy,
    TopicRecord,
)
from magnetar.wire.slots import SLOTS

PARTITIONS_MAX = 1_024


class CannotPartition(Exception):
    """The topic cannot get partitions. The message has the reason and the next step."""


@dataclass(frozen=True, slots=True)
class Partitions:
    """The initial configuration of a partitioned topic. `settings` has the Kafka client's name-value pairs as given."""

    keeping: RetentionPolicy = field(default_factory=RetentionPolicy)
    settings: tuple[tuple[str, str], ...] = ()
    tiering: TieringPolicy = field(default_factory=TieringPolicy)
    count: int = 0
    """The number of partitions, if the topic is created with fewer shards and the others are added afterwards."""
    exact_retention: bool = True
    is_partitioned: bool = False
    replication_factor: int = 0
    has_kafka_placement: bool = False


def with_partitions(record: TopicRecord, partitions: Partitions) -> TopicRecord:
    """Returns the record of a new topic with one partition for each shard."""
    policy = replace(record.policy, keeping=partitions.keeping, tiering=partitions.tiering)
    return replace(
        record,
        partitions=max(len(record.shards), partitions.count),
        policy=policy,
        kafka_settings=partitions.settings,
        exact_retention=partitions.exact_retention,
        is_partitioned=partitions.is_partitioned,
        replication_factor=partitions.replication_factor,
        has_kafka_placement=partitions.has_kafka_placement,
    )


def used_by_kafka(record: TopicRecord, clients: str = "Kafka") -> TopicRecord:
    """Returns the record with one partition per shard, for use by Kafka or Pulsar clients. Raises CannotPartition."""
    if record.partitions:
        return record
    if record.geo.is_linked:
        raise CannotPartition(
            f"{clients} clients cannot use a replicated topic that has no partitions, because its shards may differ "
            "between the clusters: create a topic with --partitions"
        )
    if record.policy.scaling.auto is AutoScaling.ON:
        raise CannotPartition(
            f"{clients} clients cannot use a topic whose shards split and merge automatically: turn that off with "
            f"`magnetar topics policy {record.topic} --auto off`, or create a topic with --partitions"
        )
    if any(shard.state is not ShardState.OPEN for shard in record.shards):
        raise CannotPartition(
            f"{clients} clients can use the topic once the shards that were split or merged are consumed: wait until "
            f"`magnetar topics describe {record.topic}` shows none that is SEALED, or create a topic with --partitions"
        )
    return replace(record, partitions=len(record.shards))


def missing_shards(record: TopicRecord, count: int) -> int:
    """Returns how many shards have to be added before the topic can have `count` partitions."""
    return max(count - len(record.shards), 0)


def with_added_shards(
    record: TopicRecord, shard_ids: Sequence[int], count: int, now_us: int
) -> tuple[TopicRecord, tuple[ShardRecord, ...]]:
    """Returns the record of a partitioned topic with more shards, and the records of those shards.

    The topic gets `count` partitions if it then has enough shards.
    """
    epoch = record.layout_epoch + 1
    added = tuple(LayoutShard(one, 0, SLOTS - 1, ShardState.OPEN, born_epoch=epoch, added=True) for one in shard_ids)
    after = replace(record, layout_epoch=epoch, shards=record.shards + added)
    records = tuple(
        ShardRecord(one, record.topic, ShardState.OPEN, 0, None, 0, SLOTS - 1, created_us=now_us, added=True)
        for one in shard_ids
    )
    return after if missing_shards(after, count) else replace(after, partitions=count), records


def key_partitions(record: TopicRecord) -> int:
    """Returns the number of partitions among which native producers hash keys, or 0 if a key's slot finds its shard.

    Slots give the same result as Kafka's hash while the topic has its original 2^k partitions (see `partition_shards`).
    """
    count = record.partitions
    if not record.has_kafka_placement or (count.bit_count() == 1 and count == sum(not s.added for s in record.shards)):
        return 0
    return count


def partition_shards(record: TopicRecord) -> tuple[int, ...]:
    """Returns the shard ID of each partition, indexed by partition number.

    For a topic without partitions, this is the mapping that the topic would get.

    If there are 2^k equal shards, they are ordered so that a key maps to the same shard whether a Kafka producer
    chooses the partition with murmur2 (as the Java client does) or a native producer chooses the slot. This works
    because a slot consists of the bits of that hash in reverse order (see `wire/slots.py`).
    """
    added = tuple(shard.shard_id for shard in record.shards if shard.added)
    if added:
        original = replace(record, shards=tuple(shard for shard in record.shards if not shard.added))
        return (partition_shards(original) + added)[: record.partitions]
    shards = open_shards(record)
    count = len(shards)
    ranges = sorted((shard.first_slot, shard.last_slot) for shard in record.shards if shard.shard_id in shards)
    if count & (count - 1) or ranges != even_ranges(count):
        return shards
    bits = count.bit_length() - 1
    return tuple(shards[_reversed_bits(number, bits)] for number in range(count))


def _reversed_bits(number: int, bits: int) -> int:
    return int(f"{number:0{bits}b}"[::-1], 2) if bits else 0
