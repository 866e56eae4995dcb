"""A console whose pages are asked for without a socket, and the cluster that it shows."""

from collections.abc import AsyncIterator

import httpx
import pytest

from magnetar.broker.broker import Broker
from magnetar.client import Client, connect
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from testing.broker_fixtures import broker, cluster

__all__ = ["broker", "cluster"]

PATIENCE_S = 30.0


@pytest.fixture
def patient_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes pages wait for the cluster, however busy the machine is."""
    monkeypatch.setattr("magnetar.console.data.query_cache.PAGE_WAIT_S", PATIENCE_S)


@pytest.fixture
async def client(broker: Broker, patient_pages: None) -> AsyncIterator[Client]:
    async with connect(f"127.0.0.1:{broker.port}", timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
async def browser(client: Client) -> AsyncIterator[httpx.AsyncClient]:
    responses = QueryCache(PATIENCE_S)
    transport = httpx.ASGITransport(create_app(client, responses))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        yield browser
    await responses.close()
