"""Operators see consumer groups of Kafka clients where they see subscriptions."""

import asyncio

import pytest
from confluent_kafka import Consumer, TopicPartition

from magnetar.client import InvalidArgument, OperationRefused, SubscriptionNotFound, connect
from magnetar.kafka.groups import lag as group_lag
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.kafka_client import GROUP

ASSIGNMENT = b"\0\1\0\0\0\1\0\6orders\0\0\0\1\0\0\0\0\0\0\0\0"


@pytest.fixture
async def admin(broker):
    async with connect(broker.address) as admin:
        yield admin


async def test_a_group_is_listed_and_described_beside_subscriptions(client, admin, broker):
    assert await admin.admin.subscriptions.list("orders") == []
    joined = await client.join()
    assert joined["leader"] == client.member_id
    await client.sync(**{client.member_id: ASSIGNMENT})
    async with admin.producer("orders") as producer:
        await producer.send_many([b"order"] * 10)
    uncommitted = await admin.admin.subscriptions.describe("orders", GROUP)
    assert (uncommitted.backlog_messages, "no offset is committed" in uncommitted.waiting_for[0]) == (10, True)
    await client.commit(4)
    [listed] = await admin.admin.subscriptions.list("orders")
    assert (listed.subscription, listed.type, listed.backlog_messages, listed.consumers) == (GROUP, "kafka", 6, 1)
    described = await admin.admin.subscriptions.describe("orders", GROUP)
    [cursor], [consumer] = described.shards, described.consumers
    assert (cursor.floor, cursor.end_offset, described.backlog_messages) == (4, 10, 6)
    assert 0 < described.oldest_age_s < 60
    assert (consumer.consumer, consumer.shard, consumer.client) == (client.member_id, cursor.shard, "test 127.0.0.1")
    subscriptions = admin.admin.subscriptions
    for asked in (subscriptions.delete, subscriptions.explain, subscriptions.peek):
        with pytest.raises(OperationRefused, match="kafka-consumer-groups"):
            await asked("orders", GROUP)
    assert await subscriptions.explain("orders") == [], "a topic that only Kafka clients read is no problem"


@pytest.mark.parametrize(("offset", "backlog"), [(0, 10), (9, 1), (10, 0)])
async def test_a_backlog_in_an_idle_shard_has_an_age(client, admin, broker, offset, backlog):
    async with admin.producer("orders") as producer:
        await producer.send_many([b"order"] * 10)
    await client.commit(offset)
    [shard] = (await broker.topics.get("public/default/orders")).shards
    await eventually(lambda: not broker.served.get(shard.shard_id).in_use)
    await broker.idle_shards.close_unused(0.0, lambda _: False)
    described = await admin.admin.subscriptions.describe("orders", GROUP, open_only=True)
    assert broker.served.get(shard.shard_id) is None
    assert described.backlog_messages == backlog
    assert 0 < described.oldest_age_s < 600 if backlog else described.oldest_age_s == 0


async def test_a_group_is_described_whatever_its_name(broker, client, bootstrap, admin):
    name = "orders: billing/1 \N{EURO SIGN}"

    def commit() -> None:
        consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": name})
        consumer.commit(offsets=[TopicPartition("orders", 0, 0)], asynchronous=False)
        consumer.close()

    await asyncio.to_thread(commit)
    assert [group.subscription for group in await admin.admin.subscriptions.list("orders")] == [name]
    assert (await admin.admin.subscriptions.describe("orders", name)).type == "kafka"
    for other in ("", "a b"):
        with pytest.raises(InvalidArgument, match="a subscription must have"):
            await admin.admin.subscriptions.describe("orders", other)


async def test_every_broker_describes_a_group_and_knows_that_there_is_no_other(cluster, broker, client, admin):
    assert await client.commit(0) == ErrorCode.NONE
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == len(other.view.brokers()) == 2)
    async with connect(other.address) as at_other:
        for asked in (admin, at_other):
            assert (await asked.admin.subscriptions.describe("orders", GROUP)).type == "kafka"
            with pytest.raises(SubscriptionNotFound):
                await asked.admin.subscriptions.describe("orders", "shipping")


async def test_the_lag_of_a_group_is_in_the_metrics_until_it_was_unused_for_long(client, admin, broker, monkeypatch):
    async with admin.producer("orders") as producer:
        await producer.send_many([b"order"] * 10)
    await client.commit(4)
    await broker.protocols[0]._group_lag.measure()
    assert broker.protocols[0].backlogs()["public/default/orders", GROUP].messages == 6, "its consumers may have died"
    monkeypatch.setattr(group_lag, "LEFT_US", 0)
    await broker.protocols[0]._group_lag.measure()
    assert broker.protocols[0].backlogs() == {}, "a group without members may never come back"
    await client.enter()
    await broker.protocols[0]._group_lag.measure()
    await broker.lag_task.measure()
    lag = broker.lag_task._latest.behind_most["public/default/orders", GROUP]
    assert (lag.messages, lag.consumers) == (6, 1)
    await client.commit(10)
    await client.in_group(ApiKey.HEARTBEAT)
    await broker.protocols[0]._group_lag.measure()
    assert broker.protocols[0].backlogs() == {}


async def test_a_negative_offset_counts_as_no_offset(client, admin):
    assert await client.commit(-1) == ErrorCode.NONE
    assert await admin.admin.subscriptions.list("orders") == []
