"""Kafka's clients and native ones in one topic: each reads what the others have published."""

import asyncio
from itertools import product

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AIOTopicPartition
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError
from confluent_kafka import TopicPartition as ConfluentTopicPartition
from kafka import KafkaConsumer, TopicPartition

from magnetar.client import LATEST
from magnetar.text.message_json import described
from testing.kafka_log import lose_entries, partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import record_batch


@pytest.mark.parametrize("codec", [None, "gzip", "snappy", "lz4", "zstd"])
async def test_both_kinds_of_clients_read_what_both_have_published(bootstrap, native, codec):
    partition, values = AIOTopicPartition("orders", 0), [b"%d" % number * 50 for number in range(100)]
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, compression_type=codec) as producer:
        sent = [await producer.send("orders", value, key=b"k", headers=[("n", b"\xff")]) for value in values]
        assert [(await one).offset for one in sent] == list(range(100))
        async with native.producer("orders") as other:
            await other.send(b"native", key="k", properties={"n": "1"})
        await producer.send_and_wait("orders", None, key=b"k")
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, enable_auto_commit=False) as consumer:
        consumer.assign([partition])
        await consumer.seek_to_beginning(partition)
        found = [await consumer.getone() for _ in range(102)]
        assert [record.offset for record in found] == list(range(102))
        assert [record.value for record in found] == [*values, b"native", None]
        assert [record.headers for record in found[99:]] == [(("n", b"\xff"),), (("n", b"1"),), ()]
        assert await consumer.position(partition) == (await consumer.end_offsets([partition]))[partition] == 102
        (at,) = (await consumer.offsets_for_times({partition: found[50].timestamp})).values()
        assert at.offset == next(record.offset for record in found if record.timestamp >= found[50].timestamp)
    async with native.reader("orders", stop=LATEST) as reader:
        messages = [message async for message in reader]
    assert [message.payload for message in messages] == [*values, b"native", b""]
    assert [message.deleted for message in messages] == [False] * 101 + [True]
    assert [described(message).get("deleted") for message in messages[100:]] == [None, True]
    assert [message.properties for message in messages[99:]] == [{"n": "\udcff"}, {"n": "1"}, {}]
    assert {message.key for message in messages} == {"k"}


NATIVE_CODECS = {"lz4": "lz4", "zstd": "zstd"}
"""Those that both kinds of clients have."""


@pytest.mark.parametrize("codec", [None, "gzip", "snappy", "lz4", "zstd"])
async def test_messages_with_and_without_key_value_and_headers_stay_as_they_are(bootstrap, native, codec):
    """A key that is missing, an empty value and one that is missing are three things."""
    keys, values, headers = (None, "k"), (b"v" * 200, b"", None), ((), (("n", b"1"),))
    by_kafka = [message for message in product(keys, values, headers) if message[:2] != (None, None)]
    by_native = [message for message in by_kafka if message[1] is not None]
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, compression_type=codec) as producer:
        for key, value, own in by_kafka:
            await producer.send("orders", value, key=key and key.encode(), headers=[*own])
    async with native.producer("orders", compression=NATIVE_CODECS.get(codec, "none")) as producer:
        for key, value, own in by_native:
            producer.send_nowait(value, key=key, properties={name: text.decode() for name, text in own})
    expected = by_kafka + by_native
    async with AIOKafkaConsumer("orders", bootstrap_servers=bootstrap, auto_offset_reset="earliest") as consumer:
        records = [await consumer.getone() for _ in expected]
    assert [(one.key and one.key.decode(), one.value, one.headers) for one in records] == expected
    async with native.reader("orders", stop=LATEST) as reader:
        messages = [message async for message in reader]
    assert [(one.key, one.payload, one.deleted, one.properties) for one in messages] == [
        (key, value or b"", value is None, {name: text.decode() for name, text in own}) for key, value, own in expected
    ]


def read_by_librdkafka(bootstrap: str) -> tuple[list[tuple[int, bytes]], int]:
    """Offsets and values of all records, and where the client saw the end."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "none", "enable.partition.eof": True})
    try:
        consumer.assign([ConfluentTopicPartition("orders", 0, OFFSET_BEGINNING)])
        found: list[tuple[int, bytes]] = []
        while True:
            record = consumer.poll(20)
            assert record is not None
            if (error := record.error()) is not None:
                assert error.code() == KafkaError._PARTITION_EOF, error
                return found, record.offset()
            found.append((record.offset(), record.value()))
    finally:
        consumer.close()


async def test_librdkafka_reads_what_native_clients_published(bootstrap, native):
    async with native.producer("orders", compression="zstd") as producer:
        sent = [producer.send_nowait(b"%d" % number, key="k") for number in range(3000)]
        await producer.flush()
    assert len(sent) == 3000
    found = [(number, b"%d" % number) for number in range(3000)]
    assert await asyncio.to_thread(read_by_librdkafka, bootstrap) == (found, 3000)


async def test_librdkafka_passes_messages_that_are_lost(broker, bootstrap, native):
    async with native.producer("orders"):
        pass
    for value in (b"0", b"1", b"2", b"3"):
        await KafkaReader(broker).publish(record_batch([value]))
    lose_entries(await partition_at(broker), 1, 3)
    assert await asyncio.to_thread(read_by_librdkafka, bootstrap) == ([(0, b"0"), (2, b"2")], 4)


def read_by_kafka_python(bootstrap: str, records: int) -> tuple[list[bytes], int, int]:
    """Values, position and end."""
    partition = TopicPartition("orders", 0)
    consumer = KafkaConsumer(bootstrap_servers=bootstrap, enable_auto_commit=False)
    try:
        consumer.assign([partition])
        consumer.seek_to_beginning(partition)
        found = [next(consumer) for _ in range(records)]
        assert [record.offset for record in found] == list(range(records))
        return (
            [record.value for record in found],
            consumer.position(partition),
            consumer.end_offsets([partition])[partition],
        )
    finally:
        consumer.close()


async def test_kafka_python_reads_both(bootstrap, native):
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        await producer.send_and_wait("orders", b"kafka")
    async with native.producer("orders") as producer:
        await producer.send(b"native")
    assert await asyncio.to_thread(read_by_kafka_python, bootstrap, 2) == ([b"kafka", b"native"], 2, 2)
