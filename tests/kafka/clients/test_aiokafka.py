"""aiokafka."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

RECORDS = 1_000
PATIENCE_S = 60.0


async def publish(bootstrap: str, topic: str, **settings) -> list[int]:
    """The offset of each record as it was reported."""
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, **settings) as producer:
        sent = [await producer.send(topic, b"%d" % number, key=b"k") for number in range(RECORDS)]
        return [(await one).offset for one in sent]


@pytest.mark.parametrize("settings", [{"enable_idempotence": True}, {"acks": 1, "compression_type": "gzip"}])
async def test_publishes_once_and_in_order(bootstrap, topic, settings):
    assert await publish(bootstrap, topic, **settings) == list(range(RECORDS))


async def test_a_group_goes_on_where_it_committed(bootstrap, topic):
    await publish(bootstrap, topic)
    found: list[int] = []
    for count in (300, RECORDS - 300):
        settings = {"group_id": topic, "auto_offset_reset": "earliest", "enable_auto_commit": False}
        async with AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, **settings) as consumer:
            found += [int((await consumer.getone()).value) for _ in range(count)]
            await consumer.commit()
    assert found == list(range(RECORDS))


async def test_a_second_member_gets_half_of_the_partitions_until_it_leaves(bootstrap, topic):
    async with AsyncExitStack() as stack:
        admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
        await admin.start()
        stack.push_async_callback(admin.close)
        await admin.create_topics([NewTopic(topic, 4, 1)])
        settings = {"group_id": topic, "auto_offset_reset": "earliest", "heartbeat_interval_ms": 100}

        def member() -> AIOKafkaConsumer:
            return AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, **settings)

        async def have(*members: AIOKafkaConsumer, partitions: list[int]) -> None:
            async with asyncio.timeout(PATIENCE_S):
                while [len(one.assignment()) for one in members] != partitions:
                    await asyncio.gather(*(one.getmany(timeout_ms=50) for one in members))

        first = await stack.enter_async_context(member())
        await have(first, partitions=[4])
        async with member() as second:
            await have(first, second, partitions=[2, 2])
        await have(first, partitions=[4])
