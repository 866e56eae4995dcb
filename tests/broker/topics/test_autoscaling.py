"""A busy topic splits and a quiet one merges by itself; producers and consumers notice nothing."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from magnetar.broker.broker import Broker
from magnetar.catalog import layout
from magnetar.catalog.layout import CannotReshard
from magnetar.client import EARLIEST, Client, connect
from magnetar.metadata.model.records import ReshardKind, ShardState, TopicRecord
from magnetar.placement.balancing import loads
from magnetar.placement.resharding import autoscale
from testing.broker_world import PATIENCE_S, TOPIC, Cluster, eventually

KEYS = 16
EACH = 200


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No pauses, and a shard is quiet as soon as its load is low."""
    monkeypatch.setattr(autoscale, "SPLIT_PAUSE_S", 0)
    monkeypatch.setattr(autoscale, "MERGE_PAUSE_S", 0)
    monkeypatch.setattr(autoscale, "REFUSED_S", 0)
    monkeypatch.setattr(layout, "QUIET_S", 0)
    monkeypatch.setattr(loads, "SAMPLE_S_MIN", 0.0)


@pytest.fixture
async def brokers(cluster: Cluster) -> list[Broker]:
    brokers = [await cluster.start_broker(f"broker{number}") for number in range(2)]
    await eventually(lambda: all(len(broker.view.brokers()) == 2 for broker in brokers))
    return brokers


@pytest.fixture
async def client(brokers: list[Broker]) -> AsyncIterator[Client]:
    async with connect(brokers[0].address, timeout=PATIENCE_S) as client:
        yield client


async def publish(client: Client, first: int) -> None:
    async with client.producer(TOPIC) as producer:
        numbers = range(first, first + EACH)
        await producer.send_many([b"%d" % n for n in numbers], keys=[f"k{n % KEYS}" for n in numbers])


async def record_of(broker: Broker) -> TopicRecord:
    return (await broker.topics.read(TOPIC)).record


def open_shards(record: TopicRecord) -> int:
    return sum(shard.state is ShardState.OPEN for shard in record.shards)


async def elected(brokers: list[Broker]) -> Broker:
    await eventually(lambda: any(broker.placement.balance_task.is_leader for broker in brokers))
    return next(broker for broker in brokers if broker.placement.balance_task.is_leader)


async def scale(leader: Broker, shards: int) -> TopicRecord:
    """Rounds of the elected broker until the topic has so many open shards."""
    async with asyncio.timeout(PATIENCE_S):
        while open_shards(record := await record_of(leader)) != shards:
            await leader.placement.autoscale_task.round()
            await asyncio.sleep(0.01)
    return record


async def test_a_busy_topic_splits_and_a_quiet_one_merges(brokers: list[Broker], client: Client) -> None:
    leader = await elected(brokers)
    received: dict[object, list[int]] = defaultdict(list)
    async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:

        async def take() -> None:
            for _ in range(EACH):
                message = await consumer.receive(timeout=PATIENCE_S)
                received[message.key].append(int(message.payload))
                consumer.ack(message)

        await publish(client, 0)
        await take()
        await client.admin.topics.policy(TOPIC, split_above=1, max_shards=3)
        assert "times the split threshold" in (await scale(leader, 3)).cuts[-1].reason
        await publish(client, EACH)
        await take()

        await client.admin.topics.policy(TOPIC, split_above=1 << 50)
        await scale(leader, 1)
        await publish(client, 2 * EACH)
        await take()
    assert [cut.kind for cut in (await record_of(leader)).cuts] == [
        ReshardKind.SPLIT,
        ReshardKind.MERGE,
        ReshardKind.MERGE,
    ]
    assert received == {f"k{key}": list(range(key, 3 * EACH, KEYS)) for key in range(KEYS)}


async def test_a_busy_shard_that_cannot_be_split_is_in_the_health_of_the_cluster(
    brokers: list[Broker], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await elected(brokers)
    await publish(client, 0)
    await client.admin.topics.policy(TOPIC, split_above=1)
    monkeypatch.setattr(autoscale, "CAPACITY", 0.0)
    await leader.placement.autoscale_task.round()
    assert open_shards(await record_of(leader)) == 1
    [notice] = (await client.admin.cluster.health()).notices
    assert f"of {TOPIC} has" in notice
    assert notice.endswith("no broker has capacity for another shard: add brokers")
    assert leader.metrics.cuts._decisions.labels("no_room")._value.get() == 1


async def test_the_health_of_the_cluster_says_why_a_busy_shard_was_not_split(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autoscale, "REFUSED_S", 60)
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, 0)
        await client.admin.topics.policy(TOPIC, split_above=1)
        refuse = Mock(side_effect=CannotReshard("the shard has too much state"))
        monkeypatch.setattr("magnetar.placement.resharding.reshard_task._check_usable", refuse)
        for _ in range(2):  # Refused, and then left out for a while.
            await broker.placement.autoscale_task.round()
            [notice] = (await client.admin.cluster.health()).notices
            assert "the shard has too much state" in notice


async def test_nothing_is_cut_where_a_user_chose_the_shards(cluster: Cluster) -> None:
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC, shards=2)
        await publish(client, 0)
        await client.admin.topics.policy(TOPIC, split_above=1)
        await broker.placement.autoscale_task.round()
        assert (await record_of(broker)).cuts == ()
        await client.admin.topics.policy(TOPIC, auto="on")
        await broker.placement.autoscale_task.round()
        assert (await record_of(broker)).cuts != ()


async def test_a_topic_that_is_split_while_topics_are_listed_is_merged_again(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, 0)
        listed = [record async for record in broker.topics.all()]

        async def listing() -> AsyncIterator[TopicRecord]:
            """The watch is faster."""
            await client.admin.topics.split(TOPIC)
            for record in listed:
                yield record

        broker.placement.autoscale_task._forget_topics()
        with monkeypatch.context() as slow:
            slow.setattr(broker.topics, "all", listing)
            await broker.placement.autoscale_task.round()
        await scale(broker, 1)


async def test_the_busy_key_is_known_of_a_shard_that_only_its_policy_calls_busy(cluster: Cluster) -> None:
    """Else the shard would be divided evenly again and again, and the traffic would stay in one part."""
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, 0)
        await client.admin.topics.policy(TOPIC, split_above=100_000)
        shard = await broker.shard(TOPIC, (await record_of(broker)).shards[0].shard_id)
        await shard.follow_policy()
        start_us = shard.slot_sample._began_us
        for time_us in range(start_us, start_us + 30_000_000, 1_000_000):
            if shard.slot_sample.stored(time_us, 2, 20_000):
                shard.slot_sample.add([700] * 50, time_us)
        planned = await client.admin.topics.split(TOPIC, dry_run=True)
    assert [child.slots for child in planned.children] == [(0, 699), (700, 700), (701, 65535)]


async def test_a_split_that_a_concurrency_limit_forbids_is_reported_and_not_repeated(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autoscale, "REFUSED_S", 60)
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, 0)
        await client.admin.subscriptions.create(TOPIC, "q")
        await client.admin.subscriptions.limit(TOPIC, "q", concurrency=1)
        await client.admin.topics.policy(TOPIC, split_above=1)
        for _ in range(3):
            await broker.placement.autoscale_task.round()
            assert any(f"limit {TOPIC} q --concurrency" in one for one in (await client.admin.cluster.health()).notices)
        assert open_shards(await record_of(broker)) == 1
        assert broker.metrics.cuts._decisions.labels("split")._value.get() == 1
