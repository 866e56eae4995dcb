"""Fixtures of the client's tests: a scripted cluster of real gRPC servers, and a client of it."""

from collections.abc import AsyncIterator, Callable

import pytest

from magnetar.client import Client, connect
from testing.scripted_broker import ScriptedBroker, ScriptedCluster

TIMEOUT_S = 20.0
"""Longer than any test. Tests of timeouts have their own."""


@pytest.fixture
async def cluster() -> AsyncIterator[ScriptedCluster]:
    cluster = ScriptedCluster()
    await cluster.broker()
    yield cluster
    await cluster.stop()


@pytest.fixture
def broker(cluster: ScriptedCluster) -> ScriptedBroker:
    return cluster.brokers[0]


@pytest.fixture
async def client(broker: ScriptedBroker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def connecting(broker: ScriptedBroker) -> Callable[[float], Client]:
    """A client with another timeout."""
    return lambda timeout: connect(broker.address, timeout=timeout)
