"""Kafka producers cannot publish to a topic that an exclusive producer has taken."""

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import PolicyViolationError

from magnetar.client import LATEST


@pytest.mark.parametrize("is_idempotent", [False, True])
async def test_a_kafka_producer_is_rejected_until_the_topic_is_shared(bootstrap, native, is_idempotent):
    await native.admin.topics.create("orders", partitions=1)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=is_idempotent) as kafka:
        await kafka.send_and_wait("orders", b"before")
        async with native.producer("orders", access="exclusive") as exclusive:
            with pytest.raises(PolicyViolationError):
                await kafka.send_and_wait("orders", b"rejected")
            await exclusive.send(b"exclusive")
    await native.admin.topics.share("orders")
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=is_idempotent) as kafka:
        await kafka.send_and_wait("orders", b"after")
    async with native.reader("orders", stop=LATEST) as reader:
        assert [message.payload async for message in reader] == [b"before", b"exclusive", b"after"]
