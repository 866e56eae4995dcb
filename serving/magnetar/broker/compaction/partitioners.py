"""Finds the usual partitioners that explain why keys are in a partition.

Two partitions whose keys all follow the same partitioner share no key, so they need not be compared. A set of
partitioners is a bit mask.
"""

from collections.abc import Sequence
from zlib import crc32

from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.model.records import TopicRecord
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.batch import (
    BODY_BYTES_MAX,
    KEY_HASH,
    PULSAR,
    BatchBody,
    BatchHeader,
    MalformedBatch,
    extensions,
    kafka_records_of,
    parse_header,
)
from magnetar.wire.kafka_messages import keys_of_records
from magnetar.wire.slots import murmur2_of_all, slots_of_hashes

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
    number, count = place.partition, place.partitions
    if not keys:
        return candidates
    if candidates & LIBRDKAFKA and {hashed % count for hashed in map(crc32, keys)} != {number}:
        candidates ^= LIBRDKAFKA
    hashes = murmur2_of_all(keys) if candidates & (NATIVE | JAVA) else []
    if candidates & JAVA and {(hashed & 0x7FFFFFFF) % count for hashed in hashes} != {number}:
        candidates ^= JAVA
    if candidates & NATIVE:
        slots = slots_of_hashes(hashes)
        candidates ^= 0 if _has_slots(place, min(slots), max(slots)) else NATIVE
    return candidates


def followed_by_batch(batch: bytes | memoryview, place: pb.PartitionPlace, candidates: int) -> int | None:
    """Returns some of the candidates that send all keys of a stored batch to this place, or None if it has no keys.

    Only the keys are decoded, and not even those for a native batch, whose header has the range of their slots.
    Messages that compaction has removed may count.
    """
    header = parse_header(batch, check=False)
    try:
        if (records := kafka_records_of(batch)) is not None:
            keys = keys_of_records(records, header.count, BODY_BYTES_MAX)
        elif (
            candidates & NATIVE
            and _has_key_slots(batch, header)
            and _has_slots(place, header.min_slot, header.max_slot)
        ):
            return NATIVE
        else:
            keys = [key for key in BatchBody(batch, header).keys or () if key is not None]
    except MalformedBatch:
        return 0  # The full comparison reports the error.
    return followed_by(keys, place, candidates) if keys else None


def _has_key_slots(batch: bytes | memoryview, header: BatchHeader) -> bool:
    """With another hash, the slots are folded into the shard, so they do not show where the keys belong."""
    return header.keyed and dict(extensions(batch, header)).keys().isdisjoint((PULSAR, KEY_HASH))


def _has_slots(place: pb.PartitionPlace, lowest: int, highest: int) -> bool:
    return place.first_slot <= lowest and highest < place.end_slot
