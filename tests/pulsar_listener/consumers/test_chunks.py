"""All chunks of a message reach one consumer, and no other protocol takes a chunk for a message."""

import asyncio
import random

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaError

import magnetar.client
from magnetar.client import EARLIEST, MagnetarError
from magnetar.pulsar.producers.producer import Producer
from testing.pulsar import Refused
from testing.pulsar_consumers import EXCLUSIVE, KEY_SHARED, SHARED, TOPIC


def send_chunk(client, name, index, count=3, sequence=0):
    client.send(f"{name}{index}".encode(), sequence, chunked_id=name, chunk_index=index, chunk_count=count)


async def receipts(client, count):
    return [(await client.receive("receipt")).body.id for _ in range(count)]


async def publish_chunked(client, name, sequence=0):
    for index in range(3):
        send_chunk(client, name, index, sequence=sequence)
    return await receipts(client, 3)


def parts(name):
    return [f"{name}{index}".encode() for index in range(3)]


@pytest.mark.parametrize("kind", [SHARED, KEY_SHARED, EXCLUSIVE])
async def test_a_message_stays_whole_after_a_redelivery_and_a_takeover(producer, consume, restart, kind):
    consumer = await consume(kind, permits=1)
    sent = await publish_chunked(producer, "a")
    assert [one.body.id.entry for one in await consumer.take(3)] == [one.entry for one in sent]
    await consumer.ack(*sent[:2])  # Clients acknowledge the chunks of a message that they have given up.
    consumer.client.tell("permits", count=3)
    consumer.client.tell("redeliver", ids=sent[2:])
    assert await consumer.values(3) == parts("a")
    consumer = await consume(kind, at=await restart())
    assert await consumer.values(3) == parts("a")
    await consumer.ack(sent[2])
    assert (await consumer.stats()).backlog == 0


async def test_consumers_share_messages_but_not_their_chunks(producer, consume):
    both = [await consume(SHARED, permits=1) for _ in range(2)]
    for name in "ab":
        await publish_chunked(producer, name)
    assert sorted([await one.values(3) for one in both]) == [parts("a"), parts("b")]


async def test_interleaved_sends_are_stored_in_order_and_deduplicated_as_messages(native, raw, consume):
    await native.admin.namespaces.policy("public/default", pulsar_deduplication="on")
    await raw.producer("t", name="p")
    consumer = await consume()
    for is_repeat in False, True:
        send_chunk(raw, "a", 0)
        raw.send(b"between", 1)
        await raw.sync()
        assert not raw.unread
        send_chunk(raw, "a", 1)
        send_chunk(raw, "a", 2)
        assert [one.entry >> 3 for one in await receipts(raw, 4)] == ([-1] * 4 if is_repeat else [0, 3, 1, 2])
    assert await consumer.values(4) == [*parts("a"), b"between"]


async def test_a_chunk_without_its_predecessors_is_refused(producer):
    with pytest.raises(Refused, match="earlier chunks"):
        await producer.publish(b"a1", chunked_id="a", chunk_index=1, chunk_count=2)


async def test_chunks_that_a_crash_has_cut_off_block_nobody(producer, consume, monkeypatch):
    with monkeypatch.context() as patch:
        store = Producer._store
        patch.setattr(Producer, "_store", lambda self, sends, share: store(self, sends[:2], share))
        for index in range(3):
            send_chunk(producer, "cut", index)
        await receipts(producer, 2)
    consumer = await consume()
    assert (await consumer.last_id()).entry == -1
    await producer.producer("t")
    sent = await publish_chunked(producer, "a")
    assert await consumer.values(3) == parts("a")
    assert (await consumer.last_id()).entry == sent[2].entry
    await consumer.ack(sent[2])
    assert (await consumer.stats()).backlog == 0


async def test_other_protocols_stop_at_a_chunk_with_an_error(cluster, dial):
    broker = await cluster.start_broker(pulsar_listen="127.0.0.1:0", kafka_listen="127.0.0.1:0")
    await (raw := await dial(broker)).producer("t")
    await publish_chunked(raw, "a")
    async with magnetar.client.connect(broker.address) as native, native.reader(TOPIC, start=EARLIEST) as reader:
        with pytest.raises(MagnetarError, match="chunk of a large message"):
            await reader.receive()
    address = f"127.0.0.1:{broker.protocols[0].port}"
    async with AIOKafkaConsumer("t", bootstrap_servers=address, auto_offset_reset="earliest") as consumer:
        with pytest.raises((KafkaError, TimeoutError)):
            await asyncio.wait_for(consumer.getone(), 1)
        assert [await consumer.position(one) for one in consumer.assignment()] == [0]


async def test_the_python_client_sends_and_receives_a_large_message(pulsar_client):
    import pulsar

    def run():
        value = random.Random(1).randbytes(11 << 20)
        consumer = pulsar_client.subscribe("t", "s", pulsar.ConsumerType.Shared, negative_ack_redelivery_delay_ms=100)
        options = {"chunking_enabled": True, "compression_type": pulsar.CompressionType.LZ4}
        pulsar_client.create_producer("t", **options).send(value, properties={"a": "b"})
        consumer.negative_acknowledge(consumer.receive(20_000))
        again = consumer.receive(20_000)
        assert (again.data() == value, again.properties(), again.redelivery_count()) == (True, {"a": "b"}, 1)
        reader = pulsar_client.create_reader("t", pulsar.MessageId.earliest)
        assert reader.has_message_available()
        assert reader.read_next(20_000).data() == value
        assert not reader.has_message_available()

    await asyncio.to_thread(run)
