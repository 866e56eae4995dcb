"""Pulsar's clients and other producers cannot both send keys to a topic with several partitions."""

import asyncio

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError

from magnetar.client import LATEST, DeadLetter, InvalidArgument, connect
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.model.records import KeySenders
from magnetar.metadata.store import Put
from testing.broker_world import KEYSPACE, eventually
from testing.pulsar_consumers import TOPIC

PORTS = {"kafka_listen": "127.0.0.1:0", "pulsar_listen": "127.0.0.1:0"}


@pytest.fixture
async def broker(cluster):
    return await cluster.start_broker(**PORTS)


@pytest.fixture
async def kafka(broker, native):
    await native.admin.topics.create("t", partitions=3)
    async with AIOKafkaProducer(bootstrap_servers=broker.protocols[0].address, compression_type="gzip") as producer:
        yield producer


async def send(native, payload, key, **options):
    async with native.producer("t", **options) as producer:
        await producer.send(payload, key=key)


async def stored(native):
    async with native.reader("t", stop=LATEST) as reader:
        return sorted([one.payload async for one in reader])


async def reserved_for(broker, senders):
    await eventually(lambda: broker.topics.known_layout(TOPIC).key_senders is senders)


async def test_other_clients_cannot_send_keys_after_pulsar_until_the_topic_is_shared(broker, native, kafka, raw):
    await send(native, b"1", None)
    await kafka.send_and_wait("t", b"2")
    await raw.producer("t-partition-0")
    await raw.publish(b"3", key=b"k")
    with pytest.raises(InvalidArgument, match=f"from Pulsar's clients.*key_hash.*magnetar topics share {TOPIC}"):
        await send(native, b"refused", "k")
    batch = kafka.create_batch()
    for key in (None, b"k"):
        batch.append(key=key, value=b"refused", timestamp=None)
    with pytest.raises(KafkaError):
        await (await kafka.send_batch(batch, "t", partition=1))
    await kafka.send_and_wait("t", b"4", partition=1)
    await send(native, b"5", "k", key_hash="pulsar-java")
    async with native.producer("t") as producer:
        await producer.send(b"6", idempotency_key="no message key")
    await reserved_for(broker, KeySenders.PULSAR)
    await native.admin.topics.share("t")
    await send(native, b"7", "k")
    await reserved_for(broker, KeySenders.OTHERS)
    assert await stored(native) == [b"%d" % number for number in range(1, 8)]


@pytest.mark.parametrize("first", ["native", "kafka"])
async def test_pulsar_cannot_send_keys_after_other_clients(broker, native, kafka, raw, first):
    await raw.producer("t-partition-0")
    await raw.publish(b"1")
    await (send(native, b"2", "k") if first == "native" else kafka.send_and_wait("t", b"2", key=b"k"))
    raw.send(b"refused", 1, key=b"k")
    assert "from native or Kafka clients" in (await raw.receive("send_failed")).body.reason
    with pytest.raises(InvalidArgument, match="without key_hash"):
        await send(native, b"refused", "k", key_hash="pulsar-java")
    await send(native, b"3", "k")
    await kafka.send_and_wait("t", b"4", key=b"k")
    assert await stored(native) == [b"1", b"2", b"3", b"4"]


async def test_the_next_broker_keeps_the_reservation(cluster, broker, native, raw):
    await native.admin.topics.create("t", shards=2)
    await raw.producer("t-partition-0")
    await raw.publish(b"x", key=b"k")
    await reserved_for(broker, KeySenders.PULSAR)
    await broker.stop()
    async with connect((await cluster.start_broker("next", **PORTS)).address) as client:
        with pytest.raises(InvalidArgument, match="from Pulsar's clients"):
            await send(client, b"refused", "k")


async def test_scheduled_messages_and_redriven_dead_letters_reach_a_topic_of_pulsar(native, raw):
    await native.admin.topics.create("t", partitions=2)
    await raw.producer("t-partition-0")
    await raw.publish(b"dead", key=b"k")
    async with asyncio.timeout(30), native.queue_consumer("t", subscription="s", dead_letter=DeadLetter()) as queue:
        await queue.dead_letter(await queue.receive())
        await native.admin.topics.redrive("t.s.dead")
        async with native.producer("t") as producer:
            await producer.send(b"due", key="other", deliver_after=0.01)
        assert {(await queue.receive()).payload for _ in range(2)} == {b"dead", b"due"}


async def test_a_topic_with_one_partition_takes_keys_from_all(native, raw):
    await raw.producer("t")
    await raw.publish(b"1", key=b"k")
    await send(native, b"2", "k")
    await raw.publish(b"3", 1, key=b"k")
    assert await stored(native) == [b"1", b"2", b"3"]


async def test_nothing_is_reserved_below_level_13(cluster, dial):
    await cluster.store.txn([], [Put(KEYSPACE.level(), encode_counter(12))])
    broker = await cluster.start_broker(**PORTS)
    async with connect(broker.address) as native:
        await native.admin.topics.create("t", partitions=2)
        raw = await dial(broker)
        await raw.producer("t-partition-0")
        await raw.publish(b"1", key=b"k")
        await send(native, b"2", "k")
    assert (await broker.topics.read(TOPIC)).record.key_senders is None
