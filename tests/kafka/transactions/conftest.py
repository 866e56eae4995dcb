"""A broker with the topic `orders`, and transactional producers that are connected to it."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import TOPIC
from testing.kafka_client import GroupClient
from testing.kafka_transactional_producer import NAME, RawProducer, retried


@pytest.fixture
async def connected(broker, bootstrap) -> AsyncIterator:
    """Opens another connection, to the first broker unless a broker is given."""
    await broker.topics.create(TOPIC, 2, Partitions())
    async with AsyncExitStack() as stack:
        yield lambda to=broker: stack.enter_async_context(GroupClient(f"127.0.0.1:{to.protocols[0].port}"))


@pytest.fixture
def started(connected):
    """Starts a producer on a new connection."""

    async def start(version: int = 1, name: str = NAME, timeout_ms: int = 60_000) -> RawProducer:
        producer = RawProducer(await connected(), version, name)
        assert await retried(lambda: producer.init(timeout_ms)) is ErrorCode.NONE
        return producer

    return start
