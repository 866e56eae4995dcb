"""confluent-kafka, which is librdkafka, as the clients of many languages are."""

import asyncio
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, OffsetSpec, ResourceType

RECORDS = 1_000
PATIENCE_S = 30.0


def publish(bootstrap: str, topic: str, **settings) -> list[tuple[int, int]]:
    """Offset and value of each record as they were reported."""
    stored = []

    def reported(error, message):
        assert error is None, error
        stored.append((message.offset(), int(message.value())))

    producer = Producer({"bootstrap.servers": bootstrap, **settings})
    for number in range(RECORDS):
        producer.produce(topic, b"%d" % number, key=b"k", headers={"n": b"\xff"}, on_delivery=reported)
        producer.poll(0)
    assert producer.flush(PATIENCE_S) == 0
    return stored


def consume(bootstrap: str, topic: str, count: int) -> list[int]:
    """The next so many of a group, which commits them."""
    settings = {"group.id": topic, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
    consumer.subscribe([topic])
    found: list[int] = []
    while len(found) < count:
        messages = consumer.consume(count - len(found), timeout=PATIENCE_S)
        assert messages
        for message in messages:
            assert message.error() is None, message.error()
            assert (message.key(), message.headers()) == (b"k", [("n", b"\xff")])
            found.append(int(message.value()))
    consumer.commit(asynchronous=False)
    consumer.close()
    return found


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
async def test_publishes_once_and_in_order_with_each_codec(bootstrap, topic, codec):
    settings = {"enable.idempotence": True, "compression.type": codec}
    stored = await asyncio.to_thread(publish, bootstrap, topic, **settings)
    assert stored == [(number, number) for number in range(RECORDS)]


async def test_a_group_goes_on_where_it_committed(bootstrap, topic):
    await asyncio.to_thread(publish, bootstrap, topic, acks=1)
    first = await asyncio.to_thread(consume, bootstrap, topic, 300)
    rest = await asyncio.to_thread(consume, bootstrap, topic, RECORDS - 300)
    assert first + rest == list(range(RECORDS))


def administrate(bootstrap: str, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    settings = {"retention.ms": "3600000"}
    admin.create_topics([NewTopic(topic, 4, config=settings)])[topic].result(PATIENCE_S)
    assert len(admin.list_topics(topic).topics[topic].partitions) == 4
    resource = ConfigResource(ResourceType.TOPIC, topic)
    found = admin.describe_configs([resource])[resource].result(PATIENCE_S)
    assert found["retention.ms"].value == "3600000"
    partition = TopicPartition(topic, 3)
    latest = admin.list_offsets({partition: OffsetSpec.latest()})[partition].result(PATIENCE_S)
    assert latest.offset == 0
    admin.delete_topics([topic])[topic].result(PATIENCE_S)


async def test_administrates_topics(bootstrap, topic):
    await asyncio.to_thread(administrate, bootstrap, topic)


AHEAD_MS = [-5_000, -3_000, -4_000, 0, 900, 500, 60_000, 40_000]
"""The time of each record before or after that of its publishing."""


def first_at(bootstrap: str, topic: str) -> dict[int, int]:
    """The offset that the client finds for each time; -1: no record is so late."""
    now_ms = time.time_ns() // 1_000_000
    producer = Producer({"bootstrap.servers": bootstrap})
    for number, ahead in enumerate(AHEAD_MS):
        producer.produce(topic, b"x", timestamp=now_ms + ahead)
        if number % 2:
            assert producer.flush(PATIENCE_S) == 0  # Two records a batch.
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "none"})
    try:
        times = sorted({ahead + more for ahead in AHEAD_MS for more in (-1, 0, 1)})
        asked = {ahead: TopicPartition(topic, 0, now_ms + ahead) for ahead in times}
        return {ahead: consumer.offsets_for_times([one], PATIENCE_S)[0].offset for ahead, one in asked.items()}
    finally:
        consumer.close()


async def test_a_time_is_the_first_record_of_that_time_or_a_later_one(bootstrap, topic):
    """Also if producers' clocks are ahead."""
    found = await asyncio.to_thread(first_at, bootstrap, topic)
    for ahead, offset in found.items():
        assert offset == next((number for number, time in enumerate(AHEAD_MS) if time >= ahead), -1), ahead


async def test_a_share_consumer_gets_an_error(bootstrap, topic):
    def consume() -> None:
        with closing(ShareConsumer({"bootstrap.servers": bootstrap, "group.id": topic})) as consumer:
            consumer.subscribe([topic])
            for _ in range(20):
                consumer.poll(1)

    with pytest.raises(KafkaException, match=r"ShareGroupHeartbeat.*not supported"):
        await asyncio.to_thread(consume)
