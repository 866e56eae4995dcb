"""Native consumers of topics in which Kafka clients publish."""

from __future__ import annotations

from contextlib import suppress

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST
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
