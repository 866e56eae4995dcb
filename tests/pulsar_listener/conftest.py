"""A broker with a port for Pulsar's clients, and clients for it."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry

import magnetar.client
from testing.broker_fixtures import cluster
from testing.pulsar import RawClient, address_of

__all__ = ["cluster"]


@pytest.fixture
def registry():
    return CollectorRegistry()


@pytest.fixture
async def broker(cluster, registry):
    return await cluster.start_broker(pulsar_listen="127.0.0.1:0", registry=registry)


@pytest.fixture
async def dial(cluster):
    """`await dial(broker, **hello)` returns a `RawClient` that has logged in."""
    clients = []

    async def connected(broker, **hello):
        clients.append(client := await RawClient.open(address_of(broker)))
        await client.hello(**hello)
        return client

    yield connected
    for client in clients:
        client.close()


@pytest.fixture
async def raw(broker, dial):
    return await dial(broker)


@pytest.fixture
async def native(broker):
    async with magnetar.client.connect(broker.address) as client:
        yield client


@pytest.fixture
async def pulsar_client(broker):
    """Pulsar's own client. Call it in a thread, because the broker runs in the test's event loop."""
    import pulsar

    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Warn)
    client = pulsar.Client(f"pulsar://{address_of(broker)}", operation_timeout_seconds=20, logger=logger)
    yield client
    await asyncio.to_thread(client.close)
