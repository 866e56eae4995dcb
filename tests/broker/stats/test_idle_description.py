"""Looking at topics opens no idle shard."""

from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import TOPIC, Calls, Cluster, ProduceClient, batch, eventually
from testing.consume_world import EARLIEST, QUEUE, ConsumeClient

Connect = Callable[[Broker], Calls]


async def listed(calls: Calls, *, open_only: bool = True) -> dict[str, tuple[int, int]]:
    """Messages and uncounted shards of each subscription."""
    request = pb.ListSubscriptionsRequest(topic=TOPIC, open_only=open_only)
    response = await calls.admin("ListSubscriptions", request, pb.ListSubscriptionsResponse)
    return {one.subscription: (one.backlog_messages, one.uncounted_shards) for one in response.subscriptions}


async def subscribe(calls: Calls, name: str) -> None:
    request = pb.CreateSubscriptionRequest(topic=TOPIC, subscription=name, type=QUEUE)
    await calls.admin("CreateSubscription", request, pb.CreateSubscriptionResponse)


async def close_idle(broker: Broker) -> None:
    await eventually(lambda: not any(shard.in_use for shard in broker.served))
    await broker.idle_shards.close_unused(0.0, lambda _: False)
    assert len(broker.served) == 0


async def test_idle_shards_are_described_from_their_records_and_stay_closed(cluster: Cluster, connect: Connect) -> None:
    broker = await cluster.start_broker()
    other = await cluster.start_broker("broker1")
    calls = connect(broker)
    [shard] = (await calls.create_topic()).shards
    await subscribe(calls, "audit")
    await subscribe(calls, "billing")
    owner = next(one for one in (broker, other) if one.served.get(shard.shard_id) is not None)
    async with ProduceClient(connect(owner)) as client:
        await client.open(shard.shard_id)
        await client.publish(batch(9, count=10, size=100))
        await client.responses(1)
    async with ConsumeClient(connect(owner)) as client:
        await client.open(shard.shard_id, name="billing", start=EARLIEST)
        await client.ack((0, 4), handle=1, request_id=1)
    served = next(iter(owner.served))
    used_at = served.used_at
    for asked in (broker, other):  # The owner answers, and a look is no use of the shard.
        assert await listed(connect(asked)) == {"audit": (10, 0), "billing": (6, 0)}
    assert served.used_at == used_at
    await close_idle(owner)
    for asked in (broker, other):
        calls = connect(asked)
        assert await listed(calls) == {"audit": (10, 0), "billing": (6, 0)}
        topic = (
            await calls.admin(
                "DescribeTopic", pb.DescribeTopicRequest(topic=TOPIC, open_only=True), pb.DescribeTopicResponse
            )
        ).topic
        assert [(one.start_offset, one.end_offset, len(one.segments)) for one in topic.shards] == [(0, 10, 1)]
        request = pb.DescribeSubscriptionRequest(topic=TOPIC, subscription="billing", open_only=True)
        billing = (await calls.admin("DescribeSubscription", request, pb.DescribeSubscriptionResponse)).subscription
        assert (billing.backlog_messages, billing.shards[0].floor, list(billing.consumers)) == (6, 4, [])
        assert 600 < billing.backlog_bytes < topic.shards[0].segments[0].bytes
        assert 0 < billing.oldest_age_s < 600
        [waiting] = billing.waiting_for
        assert "no consumer" in waiting
        why = pb.ExplainSubscriptionRequest(topic=TOPIC, open_only=True)
        causes = (await calls.admin("ExplainSubscription", why, pb.ExplainSubscriptionResponse)).causes
        assert {(one.subscription, one.code, one.messages) for one in causes} == {
            ("audit", "no-consumer", 10), ("billing", "no-consumer", 6),
        }  # fmt: skip
    assert (len(broker.served), len(other.served)) == (0, 0)
    assert await listed(calls, open_only=False) == {"audit": (10, 0), "billing": (6, 0)}
    assert len(broker.served) + len(other.served) == 1


async def test_messages_are_uncounted_if_the_record_lacks_the_cursors(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await cluster.start_broker()
    calls = connect(broker)
    await calls.create_topic()
    names = [f"{number:02}{'x' * 100}" for number in range(20)]
    for name in names:
        await subscribe(calls, name)
    await close_idle(broker)
    assert await listed(calls) == dict.fromkeys(names, (0, 1))
    assert len(broker.served) == 0
    assert await listed(calls, open_only=False) == dict.fromkeys(names, (0, 0))
