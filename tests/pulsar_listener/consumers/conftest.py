import pytest

from testing.pulsar_consumers import EXCLUSIVE, RawConsumer


@pytest.fixture
async def producer(raw):
    await raw.producer("t")
    return raw


@pytest.fixture
def consume(broker, dial):
    """`await consume(type, **fields)` subscribes on a new connection."""

    async def opened(kind=EXCLUSIVE, *, permits=1000, at=broker, **fields):
        return await RawConsumer(await dial(at), type=kind, **fields).open(permits)

    return opened


@pytest.fixture
def restart(cluster, broker):
    """`await restart()` kills the broker, and returns another."""

    async def replaced():
        await cluster.kill(broker)
        await cluster.end_session(broker)
        return await cluster.start_broker("successor", pulsar_listen="127.0.0.1:0")

    return replaced
