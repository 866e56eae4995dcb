"""Native producers send a key to the partition that Kafka's Java client chooses, whose hash aiokafka also has."""

import asyncio
from dataclasses import replace

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.partitioner import DefaultPartitioner

from magnetar.catalog import topics
from magnetar.client import EARLIEST, LATEST, InvalidArgument, TopicNotFound
from magnetar.client._transport.lookup import Layout
from magnetar.v1 import broker_pb2
from magnetar.wire.slots import slot_of
from testing.broker_world import PATIENCE_S, TOPIC

KEYS = [b"item-%d" % number for number in range(60)]


async def java_shards(native) -> list[int]:
    shards = (await native.admin.topics.describe("orders")).partitions
    numbers = list(range(len(shards)))
    return [shards[DefaultPartitioner()(key, numbers, numbers)] for key in KEYS]


async def sent_shards(producer, **options) -> list[int]:
    return [id.shard for id in await asyncio.gather(*(producer.send(b"", key=key, **options) for key in KEYS))]


@pytest.mark.parametrize("count", [6, 8, pytest.param(70, marks=pytest.mark.slow)])
async def test_every_way_to_send_agrees_with_a_kafka_producer(native, bootstrap, count):
    shards = (await native.admin.topics.create("orders", partitions=count)).partitions
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as kafka:
        sent = [await kafka.send("orders", b"", key=key) for key in KEYS]
        expected = [shards[(await one).partition] for one in sent]
    async with native.producer("orders", name="shop") as producer:
        assert await sent_shards(producer) == expected
        assert await sent_shards(producer, properties={"a": "1"}) == expected
        for _ in range(2):
            assert await sent_shards(producer, idempotency_key="once") == expected
        ids = await producer.send_many([b""] * 61, [*KEYS, None])
        assert [id.shard for id in ids][:60] == expected
        assert [id.shard for id in await producer.send_many([b""] * 60, KEYS, sequence=1000)] == expected
    assert sum(one.end_offset for one in (await native.admin.topics.describe("orders")).shards) == 6 * 60 + 1


@pytest.mark.slow
async def test_a_running_producer_follows_added_partitions_and_a_new_topic(native):
    await native.admin.topics.create("orders", partitions=4)
    async with native.producer("orders") as producer, asyncio.timeout(PATIENCE_S):
        assert await sent_shards(producer) == await java_shards(native)
        await native.admin.topics.add_partitions("orders", total=7)
        while await sent_shards(producer) != await java_shards(native):
            pass  # The producer learns of the new partitions in the background.
        await producer.send_many([b"keyless"] * 10)
        await native.admin.topics.delete("orders")
        with pytest.raises(TopicNotFound):
            await producer.send(b"", key=KEYS[0])
        await native.admin.topics.create("orders", partitions=3)
        assert await sent_shards(producer) == await java_shards(native)


@pytest.mark.slow
async def test_scheduled_messages_follow_the_placement(native):
    await native.admin.topics.create("orders", partitions=6)
    async with native.producer("orders") as producer, native.reader("orders", start=EARLIEST) as reader:
        await producer.send_many([b"due"] * 60, KEYS, deliver_after=0.05)
        found = {one.key.encode(): one.id.shard for one in [await reader.receive() for _ in KEYS]}
    assert [found[key] for key in KEYS] == await java_shards(native)


@pytest.mark.slow
async def test_a_key_has_one_consumer_and_one_slot_whichever_client_sends_it(native, bootstrap):
    await native.admin.topics.create("orders", partitions=6)
    options = {"subscription": "mail", "start": EARLIEST, "key_ordered": True, "prefetch": 1000}
    received = asyncio.Queue()

    async def collect(consumer):
        while True:
            received.put_nowait((consumer, await consumer.receive()))

    async with native.queue_consumer("orders", **options) as a, native.queue_consumer("orders", **options) as b:
        async with AIOKafkaProducer(bootstrap_servers=bootstrap) as kafka, native.producer("orders") as producer:
            await asyncio.gather(*[await kafka.send("orders", b"old", key=key) for key in KEYS])
            await producer.send_many([b"new"] * 60, KEYS)
        tasks = [asyncio.create_task(collect(one)) for one in (a, b)]
        async with asyncio.timeout(PATIENCE_S):
            found = [await received.get() for _ in range(120)]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert len({(id(consumer), one.key, one.batch.slots[one._index]) for consumer, one in found}) == 60
    assert {one.key: one.payload for _, one in found} == dict.fromkeys(map(bytes.decode, KEYS), b"new")


@pytest.fixture
def as_older_client(monkeypatch):
    request, of = broker_pb2.OpenProducer, Layout.of
    monkeypatch.setattr(broker_pb2, "OpenProducer", lambda knows_key_partitions, **fields: request(**fields))
    monkeypatch.setattr(Layout, "of", lambda layout: replace(of(layout), key_partitions=0))


@pytest.mark.usefixtures("as_older_client")
async def test_an_older_client_is_refused_only_where_it_would_misplace_keys(native):
    await native.admin.topics.create("orders", partitions=4)
    async with native.producer("orders") as producer:
        assert await sent_shards(producer) == await java_shards(native)
        await native.admin.topics.add_partitions("orders", total=6)
        with pytest.raises(InvalidArgument, match=r"upgrade it to 0\.7\.0"):
            await producer.send(b"refused", key="a")
        await producer.send(b"keyless")
        await producer.send(b"keyless", idempotency_key="a")
    async with native.reader("orders", start=EARLIEST, stop=LATEST) as reader:
        assert [one.payload async for one in reader if one.payload] == [b"keyless"] * 2


async def test_a_topic_from_before_the_level_keeps_its_keys_in_their_slots(broker, native, monkeypatch):
    async def blocker(*_):
        return "the level is 12"

    with monkeypatch.context() as patch:
        patch.setattr(topics, "feature_blocker", blocker)
        await native.admin.topics.create("orders", partitions=6)
    shards = (await broker.topics.get(TOPIC)).shards
    by_slot = [next(s.shard_id for s in shards if s.first_slot <= slot_of(key) <= s.last_slot) for key in KEYS]
    async with native.producer("orders") as producer:
        assert await sent_shards(producer) == by_slot != await java_shards(native)


async def test_a_key_has_the_same_slot_in_joined_messages_as_in_a_larger_batch(native):
    keys = [f"key{number}" for number in range(30)]
    await native.admin.topics.create("joined", partitions=3)
    async with native.producer("joined") as producer:
        for key in keys:
            await producer.send(b"", key=key)
        await producer.send_many([b""] * len(keys), keys)
    async with native.reader("joined", stop="latest") as reader:
        messages = [message async for message in reader]
    assert any(one._batch._is_joined for one in messages)
    assert len({(one.key, one._batch.slots[one._index]) for one in messages}) == len(keys)
