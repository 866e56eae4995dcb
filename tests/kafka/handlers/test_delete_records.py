"""Kafka clients delete the oldest messages of a partition."""

import asyncio

import pytest
from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import KafkaAdminClient, NewTopic
from kafka.errors import OffsetOutOfRangeError, PolicyViolationError

from magnetar.client import EARLIEST, connect

PARTITION = TopicPartition("orders", 0)


def publish(bootstrap):
    with KafkaProducer(bootstrap_servers=bootstrap) as producer:
        for number in range(10):
            producer.send("orders", b"%d" % number).get(20)


def delete(bootstrap, offset, **settings):
    """Returns where the partition begins from then on."""
    admin = KafkaAdminClient(bootstrap_servers=bootstrap)
    try:
        if settings:
            admin.create_topics([NewTopic("orders", 1, 1, topic_configs=settings)])
        return admin.delete_records({PARTITION: offset}, partition_leader_id=1)[PARTITION]["low_watermark"]
    finally:
        admin.close()


def read(bootstrap):
    """Where the partition begins, and all of its messages."""
    consumer = KafkaConsumer(bootstrap_servers=bootstrap, auto_offset_reset="earliest", consumer_timeout_ms=500)
    try:
        consumer.assign([PARTITION])
        return consumer.beginning_offsets([PARTITION])[PARTITION], [int(message.value) for message in consumer]
    finally:
        consumer.close()


async def test_the_partition_begins_where_the_client_says(broker, bootstrap):
    await asyncio.to_thread(publish, bootstrap)
    assert await asyncio.to_thread(delete, bootstrap, 4) == 4
    assert await asyncio.to_thread(delete, bootstrap, 2) == 4
    assert await asyncio.to_thread(read, bootstrap) == (4, [4, 5, 6, 7, 8, 9])
    async with connect(broker.address) as client:
        async with client.reader("orders", start=EARLIEST) as reader:
            assert (await reader.receive()).id.offset == 4
        async with client.queue_consumer("orders", subscription="new", start=EARLIEST) as consumer:
            assert (await consumer.receive()).id.offset == 4
    with pytest.raises(OffsetOutOfRangeError):
        await asyncio.to_thread(delete, bootstrap, 11)
    assert await asyncio.to_thread(delete, bootstrap, -1) == 10


async def test_a_topic_whose_messages_never_expire_can_delete_them_on_request(broker, bootstrap):
    assert await asyncio.to_thread(delete, bootstrap, 0, **{"cleanup.policy": ""}) == 0
    await asyncio.to_thread(publish, bootstrap)
    assert await asyncio.to_thread(delete, bootstrap, 7) == 7
    assert await asyncio.to_thread(read, bootstrap) == (7, [7, 8, 9])


async def test_a_compacted_topic_keeps_its_messages(broker, bootstrap):
    with pytest.raises(PolicyViolationError):
        await asyncio.to_thread(delete, bootstrap, 0, **{"cleanup.policy": "compact"})
