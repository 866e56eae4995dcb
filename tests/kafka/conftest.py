"""Fixtures of the broker's tests, and a broker with a port for Kafka clients."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest
from prometheus_client import CollectorRegistry

import magnetar.client
from magnetar.http_api.schemas import SchemaRest
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.telemetry import HttpServer
from testing.broker_fixtures import calls, cluster, connect, produce
from testing.kafka_client import GROUP, GroupClient

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker
    from testing.broker_world import Cluster

__all__ = ["calls", "cluster", "connect", "produce"]


@pytest.fixture
async def broker(cluster: Cluster) -> Broker:
    return await cluster.start_broker(kafka_listen="127.0.0.1:0")


@pytest.fixture
def bootstrap(broker: Broker) -> str:
    """What Kafka clients have as `bootstrap.servers`."""
    return f"127.0.0.1:{broker.protocols[0].port}"


@pytest.fixture
async def schema_registry(broker: Broker) -> AsyncIterator[str]:
    """The `url` for serialisers."""
    http = HttpServer(CollectorRegistry(), list, api=SchemaRest(lambda: broker))
    yield f"http://127.0.0.1:{http.start('127.0.0.1:0')}"
    await http.stop()


@pytest.fixture
async def client(broker: Broker, bootstrap: str) -> AsyncIterator[GroupClient]:
    """It may join the group `billing`, and there is a topic `orders`."""
    await broker.topics.create("public/default/orders", 1)
    async with GroupClient(bootstrap) as client:
        found = await client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        assert (found["error_code"], f"{found['host']}:{found['port']}") == (ErrorCode.NONE, bootstrap)
        yield client


@pytest.fixture
async def native(broker: Broker) -> AsyncIterator[magnetar.client.Client]:
    """A client of Magnetar at the same broker."""
    async with magnetar.client.connect(broker.address) as client:
        yield client


@pytest.fixture
def removes_last_tombstone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets compaction leave a gap at the end of a partition, as it did in an earlier release."""
    monkeypatch.setattr("magnetar.managed_log.compactor.purgeable_below", lambda offset, *_: offset)
