"""The routes for the statistics of topics. A figure that Magnetar does not have is left out."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any

from magnetar.catalog.partitions import partition_shards
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import unavailable
from magnetar.pulsar.admin.call import Call, HttpProblem
from magnetar.pulsar.admin.subscriptions import describe
from magnetar.pulsar.topics import names_of, partition_count
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1.metadata_pb2 import SUBSCRIPTION_TYPE_STREAM


async def of_topic(call: Call) -> dict[str, Any]:
    shard_id = await call.shard_id()
    topic, subscriptions = await _described(call)
    return _stats([one for one in topic.shards if shard_id in (0, one.shard_id)], subscriptions)


async def of_partitions(call: Call) -> dict[str, Any]:
    name, record = call.whole_topic(), await call.record()
    if not partition_count(record):
        raise HttpProblem(f"the topic is not partitioned: ask for its stats (topic=`{name}`)", HTTPStatus.NOT_FOUND)
    topic, subscriptions = await _described(call)
    names = dict(zip(partition_shards(record), names_of(record), strict=False))
    shown = [] if call.request.query.get("perPartition") == "false" else topic.shards
    return {
        **_stats(topic.shards, subscriptions),
        "metadata": {"partitions": partition_count(record)},
        "partitions": {
            str(names[one.shard_id]): _stats([one], subscriptions) for one in shown if one.shard_id in names
        },
    }


async def _described(call: Call) -> tuple[pb.TopicDescription, Sequence[pb.SubscriptionDescription]]:
    """Describes the topic, and the subscriptions that the caller may consume."""
    topic = (await call.native(pb.DescribeTopicRequest(topic=call.name.topic), pb.DescribeTopicResponse)).topic
    names = [name for name in topic.subscriptions if call.context.allows(Rule.CONSUME, Resource(topic.topic, name))]
    subscriptions = await bounded_map(partial(describe, call), names)
    if any(one.end_unknown for one in topic.shards) or any(one.uncounted_shards for one in subscriptions):
        raise unavailable(f"the owner of a partition does not respond: try again (topic=`{topic.topic}`)")
    return topic, subscriptions


def _stats(
    shards: Sequence[pb.ShardDescription], subscriptions: Sequence[pb.SubscriptionDescription]
) -> dict[str, Any]:
    ids = {shard.shard_id for shard in shards}
    covering = [one for one in subscriptions if any(cursor.shard_id in ids for cursor in one.shards)]
    described = {one.subscription: _subscription(one, ids) for one in covering}
    return {
        "storageSize": sum(one.evicted_bytes + sum(segment.bytes for segment in one.segments) for one in shards),
        "backlogSize": max((one["backlogSize"] for one in described.values()), default=0),
        "subscriptions": described,
    }


def _subscription(described: pb.SubscriptionDescription, ids: Collection[int]) -> dict[str, Any]:
    cursors = [one for one in described.shards if one.shard_id in ids]
    consumers = [one for one in described.consumers if one.shard_id in ids]
    if not described.type:
        kind = "None"
    elif described.type == SUBSCRIPTION_TYPE_STREAM:
        kind = "Exclusive" if all(one.active for one in consumers) else "Failover"
    else:
        kind = "Key_Shared" if described.key_ordered else "Shared"
    return {
        "type": kind,
        "msgBacklog": sum(one.backlog_messages for one in cursors),
        "backlogSize": sum(one.backlog_bytes for one in cursors),
        "unackedMessages": sum(one.unacked_messages for one in cursors),
        "consumers": [
            {
                "consumerName": one.consumer,
                "availablePermits": one.credit_messages,
                "unackedMessages": one.unacked_messages,
                "clientVersion": one.client,
            }
            for one in consumers
        ],
    }
