"""Derives the records of a restored topic from the records in its archived description.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from magnetar.catalog.layout import OPEN_SHARDS_MAX
from magnetar.catalog.partitions import PARTITIONS_MAX
from magnetar.catalog.policy import TIME_MAX_US
from magnetar.metadata.model.records import (
    NO_ARCHIVE,
    Archive,
    LayoutShard,
    Policy,
    RetentionPolicy,
    ShardRecord,
    ShardState,
    TopicRecord,
)
from magnetar.wire.slots import SLOTS

KEEP_EVERYTHING = RetentionPolicy(retention_us=TIME_MAX_US, retention_bytes=0, ttl_us=0, quota_bytes=0)
"""The retention policy of a restored topic.

Restored messages keep their old publish times, so the original policy or an inherited one could delete them at once.
"""


def is_valid_layout(topic: TopicRecord) -> bool:
    """Returns whether every slot belongs to exactly one open shard, and all other shards are sealed."""
    shards = [shard for shard in topic.shards if shard.state is ShardState.OPEN]
    ranges = sorted((shard.first_slot, shard.last_slot) for shard in shards if not shard.added)
    if topic.partitions:
        has_valid_count = len(ranges) <= topic.partitions <= PARTITIONS_MAX and len(shards) <= PARTITIONS_MAX
    else:
        has_valid_count = len(ranges) == len(shards)
    return (
        all(last + 1 == first for (_, last), (first, _) in pairwise([(0, -1), *ranges, (SLOTS, 0)]))
        and all(shard.state is not ShardState.DELETING for shard in topic.shards)
        and len(ranges) <= OPEN_SHARDS_MAX
        and has_valid_count
    )


def restoring_topic(
    old: TopicRecord, effective: Policy, name: str, shard_ids: Sequence[int], now_us: int, source: str
) -> TopicRecord:
    """Returns the new topic's record, which is marked as restoring. Its shards are in the same order as in `old`.

    The placement policy is not kept, because this cluster may have fewer bookies or racks.
    """
    ids = dict(zip((shard.shard_id for shard in old.shards), shard_ids, strict=True))
    shards = tuple(
        replace(shard, shard_id=ids[shard.shard_id], parents=tuple(ids[one] for one in shard.parents if one in ids))
        for shard in old.shards
    )
    keeping = replace(
        KEEP_EVERYTHING,
        idempotency_window_us=old.policy.keeping.idempotency_window_us,
        strict_idempotency=old.policy.keeping.strict_idempotency,
        pulsar_deduplication=old.policy.keeping.pulsar_deduplication,
        pulsar_schemas=old.policy.keeping.pulsar_schemas,
    )
    return TopicRecord(
        name,
        old.layout_epoch,
        shards,
        created_us=now_us,
        by_use=old.by_use,
        policy=Policy(scaling=old.policy.scaling, keeping=keeping, tiering=effective.tiering),
        partitions=old.partitions,
        kafka_settings=tuple(pair for pair in old.kafka_settings if not pair[0].startswith("retention.")),
        exact_retention=old.exact_retention,
        restoring=source,
        used_by_pulsar=old.used_by_pulsar,
        is_partitioned=old.is_partitioned,
        replication_factor=old.replication_factor,
    )


def restored_shard(
    topic: TopicRecord, shard: LayoutShard, finished: Mapping[int, ShardRecord], archive: Archive = NO_ARCHIVE
) -> ShardRecord:
    """Returns the record of a restored shard.

    The shard's log continues after its last archived message. If the shard has no objects, the log continues after the
    last offset of its parents.
    """
    parents = [] if archive else [finished[parent] for parent in shard.parents if parent in finished]
    return ShardRecord(
        shard.shard_id,
        topic.topic,
        shard.state,
        0,
        None,
        shard.first_slot,
        shard.last_slot,
        parents=shard.parents,
        start_offset=max([archive.end_offset, *(parent.start_offset for parent in parents)]),
        created_us=topic.created_us,
        floor_time_us=max([archive.end_time_us, *(parent.floor_time_us for parent in parents)]),
        archive=archive,
        added=shard.added,
    )
