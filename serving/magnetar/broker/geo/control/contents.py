"""Counts the messages that a topic retains."""

from typing import NamedTuple

from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.stats.describe import describe_shard, records_suffice
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2


class Contents(NamedTuple):
    messages: int
    size_bytes: int


async def contents_of(parts: ControlParts, record: TopicRecord) -> Contents:
    """Raises RpcError(UNAVAILABLE) if the owner of a shard does not respond, because the shard may not be empty."""
    records = ClusterRecords(parts.store, parts.keyspace)

    async def described(shard_id: int) -> admin_pb2.ShardDescription:
        metadata = await records.shard(shard_id)
        if metadata is None:
            return admin_pb2.ShardDescription()
        if records_suffice(metadata):
            return await describe_shard(metadata, None)
        request = admin_pb2.DescribeShardRequest(topic=record.topic, shard_id=shard_id, segments=True)
        known = await parts.owners.describe(request)
        if known is None:
            raise unavailable(
                f"the owner of a shard does not respond: try again (topic=`{record.topic}` shard=`{shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return known.shard

    shards = await bounded_map(described, [shard.shard_id for shard in record.shards])
    return Contents(
        sum(shard.end_offset - shard.start_offset for shard in shards),
        sum(shard.evicted_bytes + sum(segment.bytes for segment in shard.segments) for shard in shards),
    )


async def may_have_scheduled(parts: ControlParts, record: TopicRecord) -> bool:
    """Returns False if the owners of a schedule topic's shards confirm that no message is waiting."""
    requests = [
        admin_pb2.DescribeShardRequest(topic=record.topic, shard_id=one.shard_id, subscriptions=[SCHEDULE_SUBSCRIPTION])
        for one in record.shards
    ]
    found = await bounded_map(parts.owners.describe, requests)
    return any(one is None or any(cursor.backlog_messages for cursor in one.subscriptions[0].shards) for one in found)
