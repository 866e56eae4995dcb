"""Native consumers of topics in which Kafka clients publish."""

from __future__ import annotations

from contextlib import suppress

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST, DeadLetter, MagnetarError
from magnetar.v1 import common_pb2
from testing.broker_world import TOPIC, batch
from testing.consume_world import QUEUE, STREAM, ConsumeClient
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch


@pytest.mark.parametrize("kind", [STREAM, QUEUE, None], ids=["stream", "queue", "reader"])
async def test_a_client_that_cannot_read_them_gets_what_is_before_and_the_reason(broker, calls, produce, kind):
    await broker.topics.create(TOPIC, 1, Partitions())
    shard = (await partition_at(broker)).shard_id
    older = ConsumeClient(calls)
    older.features = ("elastic", "delivery")
    async with produce() as native, older, ConsumeClient(calls) as newer:
        await native.open(shard)
        await native.publish(batch(0))
        await native.responses(1)
        await (older.open_reader(shard) if kind is None else older.open(shard, kind=kind))
        assert await older.offsets(1, batch_size=1) == [0]
        await KafkaReader(broker).publish(record_batch([b"a"]))
        await native.publish(batch(1, 0))
        await native.responses(1)
        error = (await older.error()).error
        assert error.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION
        assert "upgrade it" in error.message
        assert older.deliveries == []
        await (newer.open_reader(shard) if kind is None else newer.open(shard, kind=kind))
        assert sorted(await newer.offsets(3, batch_size=1)) == [0, 1, 2]


async def test_a_queue_in_key_order_gives_a_partition_to_one_consumer_at_a_time(broker, native):
    await broker.topics.create(TOPIC, 1, Partitions())
    kafka = KafkaReader(broker)
    for number in range(4):
        await kafka.publish(record_batch([KafkaRecord(b"%d" % number, b"%d" % number)] * 2))
    async with (
        native.queue_consumer("orders", subscription="mail", start=EARLIEST, key_ordered=True) as first,
        native.queue_consumer("orders", subscription="mail", start=EARLIEST, key_ordered=True) as second,
    ):
        found = []
        while len(found) < 8:
            for consumer in (first, second):
                with suppress(TimeoutError):
                    message = await consumer.receive(timeout=0.05)
                    found.append(message.payload)
                    await consumer.ack(message)
    assert found == [b"0", b"0", b"1", b"1", b"2", b"2", b"3", b"3"]


@pytest.mark.slow
@pytest.mark.parametrize("size_mib", [6, 65], ids=["too large to copy", "too large to decode"])
async def test_a_message_that_is_too_large_leaves_a_queue_as_a_dead_letter(broker, native, size_mib):
    await broker.topics.create(TOPIC, 1, Partitions())
    records = record_batch([bytes(size_mib << 20)], codec=4)
    await KafkaReader(broker).publish_unchecked(records)
    settings = {"subscription": "mail", "start": EARLIEST, "dead_letter": DeadLetter(after=1)}
    while not (found := await native.admin.subscriptions.list("orders")) or found[0].backlog_messages:
        with suppress(TimeoutError, MagnetarError):
            async with native.queue_consumer("orders", **settings) as queue:
                await queue.nack(await queue.receive(timeout=0.5))
    async with native.reader("orders.mail.dead", start=EARLIEST) as reader:
        letter = await reader.receive()
    assert (letter.payload, letter.properties["dead-letter.kafka-record"]) == (records, "0")
