"""Topics with partitions, for Kafka clients. Pure.

1. A partition is one shard, and its number means the same shard as long as the topic exists: clients keep their
   positions by it. So the shards of such a topic never split or merge (`layout.py`).
2. A topic gets its partitions when it is created, or when a Kafka client first uses it. Then its record changes, and a
   split or merge compares that record: one of the two comes first, and the other one is refused.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from magnetar.catalog.layout import even_ranges, open_shards
from magnetar.metadata.model.records import AutoScaling, RetentionPolicy, ShardState, TopicRecord


class CannotPartition(Exception):
    """The topic cannot get partitions. The message has the reason and the next step."""


@dataclass(frozen=True, slots=True)
class Partitions:
    """How a topic with partitions begins. `settings`: as a Kafka client gave them, by name."""

    keeping: RetentionPolicy = field(default_factory=RetentionPolicy)
    settings: tuple[tuple[str, str], ...] = ()


def with_partitions(record: TopicRecord, partitions: Partitions) -> TopicRecord:
    """The record of a new topic with a partition for each shard."""
    policy = replace(record.policy, keeping=partitions.keeping)
    return replace(
        record,
        partitions=len(record.shards),
        policy=policy,
        kafka_settings=partitions.settings,
        exact_retention=True,
    )


def used_by_kafka(record: TopicRecord) -> TopicRecord:
    """The topic with a partition for each shard, because a Kafka client uses it. Raises CannotPartition."""
    if record.partitions:
        return record
    if record.policy.scaling.auto is AutoScaling.ON:
        raise CannotPartition(
            "Kafka clients cannot use a topic whose shards split and merge by themselves: turn that off with `magnetar "
            f"topics policy {record.topic} --auto off`, or create a topic with --partitions"
        )
    if any(shard.state is not ShardState.OPEN for shard in record.shards):
        raise CannotPartition(
            "Kafka clients can use the topic once the shards that were split or merged are consumed: wait until "
            f"`magnetar topics describe {record.topic}` shows none that is SEALED, or create a topic with --partitions"
        )
    return replace(record, partitions=len(record.shards))


def partition_shards(record: TopicRecord) -> tuple[int, ...]:
    """The id of each partition's shard, by the partition's number. Without partitions: those that the topic would get.

    2^k even shards are ordered so that a key is in the same one whether a Kafka producer has chosen the partition by
    murmur2, as Java does, or a native one the slot: a slot has the bits of that hash in reverse (`wire/slots.py`).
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
