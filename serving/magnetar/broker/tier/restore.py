"""Derives the records of a restored topic from those of its source. Both kinds of restore use these rules.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from operator import attrgetter
from typing import Any

from magnetar.catalog.layout import OPEN_SHARDS_MAX
from magnetar.catalog.partitions import PARTITIONS_MAX
from magnetar.catalog.policy import TIME_MAX_US
from magnetar.metadata.model.records import (
    NO_ARCHIVE,
    Archive,
    LayoutShard,
    PlacementPolicy,
    Policy,
    ShardRecord,
    ShardState,
    TopicRecord,
)
from magnetar.runtime.policies import POLICIES, Kind
from magnetar.wire.slots import SLOTS

RESET: Mapping[str, int | None] = {
    "retention": TIME_MAX_US,
    "retention_bytes": 0,
    "ttl": 0,
    "quota_bytes": 0,
    "expire_subscriptions": None,
    "cleanup": None,
}
"""The settings that a restored topic does not take from its source, with the values that it gets instead.

Restored messages keep their old publish times, so the original policy or an inherited one could delete them at once.
"""
RESET_FROM_ARCHIVE: Mapping[str, int | None] = {**RESET, "replicas": None, "racks": None}
"""The cluster that restores an archive may have fewer bookies or racks."""
_UNITS_US = {"d": 86_400_000_000, "h": 3_600_000_000, "s": 1_000_000}


def reset_settings(old: Policy, reset: Mapping[str, int | None] = RESET) -> dict[str, str]:
    """Returns the former value of each setting that a restore changes, as an option has it, or "" if it was unset."""
    values = {name: attrgetter(POLICIES[name].field)(old) for name in reset}
    return {name: _text(POLICIES[name].kind, value) for name, value in values.items() if value != reset[name]}


def _text(kind: Kind, value: Any) -> str:
    if value is None:
        return ""
    if kind is Kind.CHOICE:
        return str(value.name).lower().replace("_", ",")
    if kind in (Kind.SIZE, Kind.REPLICAS):
        return str(value)
    exact = (f"{value // size_us}{unit}" for unit, size_us in _UNITS_US.items() if value % size_us == 0)
    return next(exact, f"{value / 1e6:f}s")


def archived_policy(own: Policy, effective: Policy) -> Policy:
    """Returns the policy with which a restore from an archive begins. It keeps the topic in the object store."""
    return replace(own, placement=PlacementPolicy(), tiering=effective.tiering)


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
    old: TopicRecord, policy: Policy, name: str, shard_ids: Sequence[int], now_us: int, source: str
) -> TopicRecord:
    """Returns the new topic's record, which is marked as restoring. Its shards are in the same order as in `old`.

    It has all settings of `policy` except those in RESET.
    """
    ids = dict(zip((shard.shard_id for shard in old.shards), shard_ids, strict=True))
    shards = tuple(
        replace(shard, shard_id=ids[shard.shard_id], parents=tuple(ids[one] for one in shard.parents if one in ids))
        for shard in old.shards
    )
    reset: dict[str, Any] = {POLICIES[one].field.removeprefix("keeping."): value for one, value in RESET.items()}
    return TopicRecord(
        name,
        old.layout_epoch,
        shards,
        created_us=now_us,
        by_use=old.by_use,
        policy=replace(policy, keeping=replace(policy.keeping, **reset)),
        partitions=old.partitions,
        kafka_settings=tuple(pair for pair in old.kafka_settings if not pair[0].startswith(("retention.", "cleanup."))),
        exact_retention=old.exact_retention,
        restoring=source,
        used_by_pulsar=old.used_by_pulsar,
        is_partitioned=old.is_partitioned,
        has_pulsar_keys=old.has_pulsar_keys,
        has_kafka_placement=old.has_kafka_placement,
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
