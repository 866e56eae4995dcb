"""`client.admin.cluster.traffic`: what is busy, and what keeps the space."""

import asyncio

from magnetar.broker.admin.traffic import traffic_of
from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, connect
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import PATIENCE_S


def test_the_shards_of_a_topic_and_a_subscription_are_added_up() -> None:
    loads = [
        pb.ShardLoad(topic=topic, bytes_per_s=rate, messages_per_s=1) for topic, rate in (("a", 1), ("b", 5), ("a", 6))
    ]
    internal = pb.ShardLoad(topic="~magnetar/kafka/groups", bytes_per_s=99)
    lags = [pb.SubscriptionBehind(topic="a", subscription="s", messages=2, bytes=3, oldest_age_s=age) for age in (4, 9)]
    found = traffic_of([*loads, internal], [*lags, pb.SubscriptionBehind(topic="a", subscription="t", bytes=1)], 1)
    assert (found.total.bytes_per_s, found.total.messages_per_s) == (12, 3)
    assert [(one.topic, one.bytes_per_s) for one in found.topics] == [("a", 7)]
    assert [(one.messages, one.bytes, one.oldest_age_s) for one in found.behind] == [(4, 6, 9)]


async def test_traffic_and_backlogs_of_a_real_broker(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("mails")
        await client.admin.subscriptions.create("mails", "mailer", start=EARLIEST)
        async with client.producer("mails") as producer, asyncio.timeout(PATIENCE_S):
            while not (found := await client.admin.cluster.traffic()).topics:
                await producer.send(b"x" * 1000)
        assert found.topics[0].topic == "public/default/mails"
        assert found.bytes_per_s == found.topics[0].bytes_per_s > 0
        await broker.lag_task.measure()
        [behind] = (await client.admin.cluster.traffic()).behind
        assert (behind.subscription, behind.consumers) == ("mailer", 0)
        assert behind.bytes >= 1000 * behind.messages > 0
