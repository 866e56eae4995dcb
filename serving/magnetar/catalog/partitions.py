"""Topics with partitions, for Kafka clients.

1. A partition is one shard. A partition number refers to the same shard for the lifetime of the topic, because clients
   store their positions by that number. The shards of such a topic therefore never split or merge (see `layout.py`).
2. A topic gets its partitions when it is created or when a Kafka client first uses it. Giving a topic partitions is a
   compare-and-set on the topic's record, and so is a split or merge. If the two operations race, the first succeeds and
   the second is rejected.

Pure: this module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from magnetar.catalog.layout import even_ranges, open_shards
from magnetar.metadata.model.records import AutoScaling, RetentionPolicy, ShardState, TieringPolicy, TopicRecord


class CannotPartition(Exception):
    """The topic cannot get partitions. The message has the reason and the next step."""


@dataclass(frozen=True, slots=True)
class Partitions:
    """The initial configuration of a partitioned topic. `settings` has the Kafka client's name-value pairs as given."""

    keeping: RetentionPolicy = field(default_factory=RetentionPolicy)
    settings: tuple[tuple[str, str], ...] = ()
    tiering: TieringPolicy = field(default_factory=TieringPolicy)


def with_partitions(record: TopicRecord, partitions: Partitions) -> TopicRecord:
    """Returns the record of a new topic with one partition for each shard."""
    policy = replace(record.policy, keeping=partitions.keeping, tiering=partitions.tiering)
    return replace(
        record,
        partitions=len(record.shards),
        policy=policy,
        kafka_settings=partitions.settings,
        exact_retention=True,
    )


def used_by_kafka(record: TopicRecord) -> TopicRecord:
    """Returns the record with one partition per shard, for use by a Kafka client. Raises CannotPartition."""
    if record.partitions:
        return record
    if record.policy.scaling.auto is AutoScaling.ON:
        raise CannotPartition(
            "Kafka clients cannot use a topic whose shards split and merge automatically: turn that off with "
            f"`magnetar topics policy {record.topic} --auto off`, or create a topic with --partitions"
        )
    if any(shard.state is not ShardState.OPEN for shard in record.shards):
        raise CannotPartition(
            "Kafka clients can use the topic once the shards that were split or merged are consumed: wait until "
            f"`magnetar topics describe {record.topic}` shows none that is SEALED, or create a topic with --partitions"
        )
    return replace(record, partitions=len(record.shards))


def partition_shards(record: TopicRecord) -> tuple[int, ...]:
    """Returns the shard ID of each partition, indexed by partition number.

    For a topic without partitions, this is the mapping that the topic would get.

    If there are 2^k equal shards, they are ordered so that a key maps to the same shard whether a Kafka producer
    chooses the partition with murmur2 (as the Java client does) or a native producer chooses the slot. This works
    because a slot consists of the bits of that hash in reverse order (see `wire/slots.py`).
    """
    shards = open_shards(record)
    count = len(shards)
    ranges = sorted((shard.first_slot, shard.last_slot) for shard in record.shards if shard.shard_id in shards)
    if count & (count - 1) or ranges != even_ranges(count):
        return shards
    bits = count.bit_length() - 1
    return tuple(shards[_reversed_bits(number, bits)] for number in range(count))


def _reversed_bits(number: int, bits: int) -> int:
    return int(f"{number:0{bits}b}"[::-1], 2) if bits else 0
