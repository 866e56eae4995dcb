"""A deleted key stays deleted in a topic that is not compacted."""

import random
from collections.abc import AsyncIterator

import pytest

from magnetar.client import EARLIEST, LATEST, Client, DeadLetter, connect
from testing.broker_world import PATIENCE_S
from testing.geo_admin import until

TOPIC = "public/default/users"


@pytest.fixture
async def broker(cluster):
    return await cluster.start_broker(segment_bytes=100_000)


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC, shards=1)
        async with client.producer(TOPIC) as producer:
            await producer.send(b"admin", key="ann")
        yield client


async def keys(client: Client) -> set[str | bytes]:
    async with client.table(TOPIC) as view:
        return set(view)


async def fill_descendant(client: Client, broker, *, deletes: bool = True, reopens: bool = False):
    """Deletes the key two generations later, and fills several segments. Returns the shard and its first id."""
    topics = client.admin.topics
    await topics.split(TOPIC)
    await topics.merge(TOPIC, [one.shard for one in (await topics.describe(TOPIC)).shards if one.state == "OPEN"])
    async with client.producer(TOPIC) as producer:
        first = await (producer.delete("ann") if deletes else producer.send(b"guest", key="other"))
        for number in range(12):
            await producer.send(random.Random(number).randbytes(60_000), key="other")
    if reopens:
        broker.served.release(await broker.shard(TOPIC, first.shard), "the test reopens it")
    return await broker.shard(TOPIC, first.shard), first


async def trim_past(broker, shard, offset: int) -> None:
    async def is_trimmed() -> bool:
        await broker.served.trim()
        return shard.log.start_offset > offset

    await until(is_trimmed)


@pytest.mark.parametrize("reopens", [False, True])
async def test_without_tombstones_a_size_limit_applies_to_each_shard(client, broker, reopens) -> None:
    shard, first = await fill_descendant(client, broker, deletes=False, reopens=reopens)
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000)
    await trim_past(broker, shard, first.offset)
    assert await keys(client) == {"ann", "other"}


@pytest.mark.usefixtures("deleting_finished")
async def test_without_tombstones_an_unacknowledged_ancestor_keeps_nothing_in_a_descendant(client, broker) -> None:
    async with client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as queue:
        await queue.receive(PATIENCE_S)
        shard, first = await fill_descendant(client, broker, deletes=False)
        for _ in range(13):
            await queue.ack(await queue.receive(PATIENCE_S))
        await trim_past(broker, shard, first.offset)


@pytest.mark.parametrize("reopens", [False, True])
async def test_a_size_limit_deletes_the_ancestors_before_a_tombstone(client, broker, reopens) -> None:
    shard, tombstone = await fill_descendant(client, broker, reopens=reopens)
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000)
    await trim_past(broker, shard, tombstone.offset)
    assert await keys(client) == {"other"}


@pytest.mark.usefixtures("deleting_finished")
async def test_a_tombstone_stays_while_a_subscription_keeps_the_value_in_an_ancestor(client, broker) -> None:
    async with client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as queue:
        value = await queue.receive(PATIENCE_S)
        shard, tombstone = await fill_descendant(client, broker)
        for _ in range(13):
            await queue.ack(await queue.receive(PATIENCE_S))
        await broker.served.trim()
        assert await keys(client) == {"other"}
        await queue.ack(value)
        await trim_past(broker, shard, tombstone.offset)


async def test_a_view_skips_a_redriven_dead_letter_that_a_reader_gets(client) -> None:
    await client.admin.topics.policy(TOPIC, retention=3600)
    async with client.queue_consumer(
        TOPIC, subscription="s", start=EARLIEST, dead_letter=DeadLetter(after=3, topic="dead")
    ) as queue:
        await queue.dead_letter(await queue.receive(PATIENCE_S), "failed")
    async with client.producer(TOPIC) as producer:
        await producer.delete("ann")
    await client.admin.topics.redrive("dead")
    assert await keys(client) == set()
    async with client.reader(TOPIC, stop=LATEST) as reader:
        assert [one.deleted async for one in reader] == [False, True, False]


async def test_a_view_warns_if_retention_has_deleted_newer_messages_before_older_ones(client, broker, caplog) -> None:
    shard, first = await fill_descendant(client, broker, deletes=False)
    await keys(client)
    assert "may have outdated values" not in caplog.text
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000)
    await trim_past(broker, shard, first.offset)
    await keys(client)
    assert "may have outdated values" in caplog.text
