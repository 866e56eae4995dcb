"""`topics create` after a program has used the topic."""

from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, AlreadyExists, Client, connect
from testing.broker_world import PATIENCE_S


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def test_a_topic_that_a_consumer_made_gets_the_shards_that_were_asked_for(client: Client) -> None:
    create = client.admin.topics.create
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        assert len((await create("clicks", shards=12, dry_run=True)).shards) == 12
        assert len((await create("clicks", shards=12)).shards) == 12
        async with client.producer("clicks") as producer:
            await producer.send_many([b"x"] * 100, keys=[f"key{number}" for number in range(100)])
        messages = [await consumer.receive() for _ in range(100)]
        assert len({message.id.shard for message in messages}) == 12
        for message in messages:
            consumer.ack(message)
    for dry_run in (True, False):
        with pytest.raises(AlreadyExists):
            await create("clicks", shards=12, dry_run=dry_run)


async def test_a_topic_with_a_message_stays_as_it_is(client: Client) -> None:
    async with client.producer("clicks") as producer:
        await producer.send(b"x")
    with pytest.raises(AlreadyExists):
        await client.admin.topics.create("clicks", shards=8)
    assert len((await client.admin.topics.describe("clicks")).shards) == 1


async def test_a_topic_that_was_created_with_its_shards_is_not_split(client: Client) -> None:
    await client.admin.topics.create("clicks", shards=2)
    with pytest.raises(AlreadyExists):
        await client.admin.topics.create("clicks", shards=8)
