"""Subscriptions that do not consume a shard after it was split or merged are reported."""

import time
from collections.abc import Callable

from magnetar.broker.broker import Broker
from magnetar.broker.health.checks import Findings
from magnetar.broker.health.held_shards import HELD_US, HeldShards, SealedShards
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import ShardRecord
from magnetar.v1 import admin_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch, eventually
from testing.consume_world import STREAM, ConsumeClient


async def held(cluster: Cluster, broker: Broker, days: int) -> list[str]:
    """What health would say after so many days."""
    findings, sealed = Findings({}, ()), SealedShards()
    async for record in ClusterRecords(cluster.store, KEYSPACE).shards():
        if isinstance(record, ShardRecord):
            sealed.shard(record)
    later_us = time.time_ns() // 1000 + days * HELD_US
    await HeldShards(broker.topics, cluster.store, KEYSPACE, lambda: later_us).add_to(findings, sealed)
    return [one.text for one in findings.notices()]


async def test_a_subscription_that_holds_a_shard_for_a_day_is_named_until_it_has_consumed_it(
    cluster: Cluster, broker: Broker, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(broker)
    parent = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as producer, ConsumeClient(calls) as consumer:
        await producer.open(parent)
        await producer.publish(batch(0), batch(1, 0))
        await producer.responses(2)
        for handle, name in ((1, "slow"), (2, "fast")):
            await consumer.open(parent, handle, name=name, kind=STREAM)
        request = admin_pb2.SplitShardRequest(topic=TOPIC, shard_id=parent, mark=b"m")
        cut = (await calls.admin("SplitShard", request, admin_pb2.SplitShardResponse)).cut
        await consumer.ack((0, 2), request_id=7, handle=2)
        child = cut.children[0].shard_id
        await consumer.open(child, 3, name="slow", kind=STREAM)
        served = broker.served.get(child)
        assert served is not None
        await eventually(lambda: served.blocked_subscriptions == 1)
        assert await held(cluster, broker, 0) == []
        (notice,) = await held(cluster, broker, 3)
        assert notice.startswith(
            f"subscription slow of topic {TOPIC} has not consumed shard {parent}, which was split or merged 3 days ago"
        )
        await consumer.ack((0, 2), request_id=8, handle=1)
        await eventually(lambda: served.blocked_subscriptions == 0)
        assert await held(cluster, broker, 3) == []
