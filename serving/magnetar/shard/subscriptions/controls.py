"""Decides how many places of a queue's concurrency limit one shard has, and where its token bucket is.

Pure: this module does no I/O.
"""

from collections.abc import Mapping

from magnetar.metadata.model.records import Drained, ShardState, SubscriptionRecord, TopicRecord
from magnetar.shard.limits.places import divide


def first_open_shard(layout: TopicRecord) -> int:
    """Returns the shard whose owner keeps the token buckets of the topic's subscriptions."""
    return min(shard.shard_id for shard in layout.shards if shard.state is not ShardState.SEALED)


def unfinished(layout: TopicRecord, record: SubscriptionRecord, drained: Mapping[int, Drained]) -> list[int]:
    """Returns the sealed shards in which the subscription may have a backlog. One without a record may."""
    finished = Drained(record.seeks)
    sealed = (shard.shard_id for shard in layout.shards if shard.state is ShardState.SEALED)
    return [shard_id for shard_id in sealed if drained.get(shard_id) != finished]


def places_of(
    shard_id: int, layout: TopicRecord | None, record: SubscriptionRecord, drained: Mapping[int, Drained]
) -> int:
    """Returns the shard's places. It has none until its broker knows a layout that lists it."""
    if layout is None:
        return 0
    open_shards = [shard.shard_id for shard in layout.shards if shard.state is not ShardState.SEALED]
    # A seek may have rewound this shard before its record says so.
    sealed = unfinished(layout, record, {one: found for one, found in drained.items() if one != shard_id})
    return divide(record.controls.concurrency, open_shards, sealed).get(shard_id, 0)
