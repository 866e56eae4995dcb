"""Finds the usual partitioners that explain why keys are in a partition.

Two partitions whose keys all follow the same partitioner share no key, so they need not be compared. A set of
partitioners is a bit mask.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.model.records import TopicRecord
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.slots import murmur2, slot_of

NATIVE, JAVA, LIBRDKAFKA = 1, 2, 4
ALL = NATIVE | JAVA | LIBRDKAFKA


def places_of(topic: TopicRecord) -> dict[int, pb.PartitionPlace]:
    """Returns the place of each shard of a topic with partitions, by shard id."""
    numbers = {shard_id: number for number, shard_id in enumerate(partition_shards(topic))}
    return {
        one.shard_id: pb.PartitionPlace(
            partition=numbers.get(one.shard_id, topic.partitions),
            partitions=topic.partitions,
            first_slot=one.first_slot,
            end_slot=0 if one.added else one.last_slot + 1,
        )
        for one in topic.shards
    }


def followed_by(keys: Sequence[bytes], place: pb.PartitionPlace, candidates: int) -> int:
    """Returns the candidates that send all of the keys to this place."""
    number, count, slots = place.partition, place.partitions, range(place.first_slot, place.end_slot)
    if candidates & NATIVE and any(slot_of(key) not in slots for key in keys):
        candidates ^= NATIVE
    if candidates & JAVA and any((murmur2(key) & 0x7FFFFFFF) % count != number for key in keys):
        candidates ^= JAVA
    if candidates & LIBRDKAFKA and any(crc32(key) % count != number for key in keys):
        candidates ^= LIBRDKAFKA
    return candidates
