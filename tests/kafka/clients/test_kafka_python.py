"""kafka-python."""

import asyncio
import time
from contextlib import closing

import pytest
from kafka import KafkaConsumer, KafkaProducer
from kafka.admin import KafkaAdminClient, NewTopic

RECORDS = 1_000
PATIENCE_S = 30


def publish(bootstrap: str, topic: str, **settings) -> list[int]:
    """The offset of each record as it was reported."""
    producer = KafkaProducer(bootstrap_servers=bootstrap, **settings)
    try:
        sent = [producer.send(topic, b"%d" % number, key=b"k") for number in range(RECORDS)]
        return [one.get(PATIENCE_S).offset for one in sent]
    finally:
        producer.close()


def consume(bootstrap: str, topic: str, count: int) -> list[int]:
    """The next so many of a group, which commits them."""
    settings = {"group_id": topic, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    consumer = KafkaConsumer(
        topic, bootstrap_servers=bootstrap, consumer_timeout_ms=PATIENCE_S * 1000, max_poll_records=1, **settings
    )
    try:
        found = [int(next(consumer).value) for _ in range(count)]
        consumer.commit()
        return found
    finally:
        consumer.close(autocommit=False)


@pytest.mark.parametrize("settings", [{"enable_idempotence": True}, {"acks": 1, "enable_idempotence": False}])
async def test_publishes_once_and_in_order(bootstrap, topic, settings):
    assert await asyncio.to_thread(publish, bootstrap, topic, **settings) == list(range(RECORDS))


async def test_a_group_goes_on_where_it_committed(bootstrap, topic):
    await asyncio.to_thread(publish, bootstrap, topic)
    first = await asyncio.to_thread(consume, bootstrap, topic, 300)
    rest = await asyncio.to_thread(consume, bootstrap, topic, RECORDS - 300)
    assert first + rest == list(range(RECORDS))


def share(bootstrap: str, topic: str) -> None:
    with closing(KafkaAdminClient(bootstrap_servers=bootstrap)) as admin:
        admin.create_topics([NewTopic(topic, 4, 1)])

    def member() -> KafkaConsumer:
        return KafkaConsumer(topic, bootstrap_servers=bootstrap, group_id=topic, heartbeat_interval_ms=100)

    def have(*members: KafkaConsumer, partitions: list[int]) -> None:
        deadline = time.monotonic() + 2 * PATIENCE_S
        while [len(one.assignment()) for one in members] != partitions:
            assert time.monotonic() < deadline, [one.assignment() for one in members]
            for one in members:
                one.poll(50)

    with closing(member()) as first:
        have(first, partitions=[4])
        with closing(member()) as second:
            have(first, second, partitions=[2, 2])
        have(first, partitions=[4])


async def test_a_second_member_gets_half_of_the_partitions_until_it_leaves(bootstrap, topic):
    await asyncio.to_thread(share, bootstrap, topic)
