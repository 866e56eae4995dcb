"""Magnetar's own tools show Pulsar's clients, and start servers for them."""

from contextlib import closing

import httpx
import pytest

from magnetar.client.testing import StandaloneServer
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from testing.broker_world import PATIENCE_S, TOPIC


@pytest.fixture
async def stuck(broker, dial):
    """A consumer that has sent no permits, and three messages that wait for it."""
    raw = await dial(broker, client_version="Pulsar-Test-v1")
    await raw.ask("subscribe", topic=TOPIC, subscription="billing", type="SHARED", consumer_name="ann")
    await raw.producer(TOPIC)
    await raw.publish([b"first order", b"2", b"3"])
    return raw


async def test_why_names_the_consumer_that_asks_for_no_messages(stuck, native):
    [cause] = await native.admin.subscriptions.explain(TOPIC, "billing")
    assert (cause.code, cause.consumer) == ("no-credit", "ann")


async def test_the_console_shows_the_consumer_and_its_library(stuck, native, monkeypatch):
    monkeypatch.setattr("magnetar.console.data.query_cache.PAGE_WAIT_S", PATIENCE_S)
    responses = QueryCache(PATIENCE_S)
    transport = httpx.ASGITransport(create_app(native, responses))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        page = (await browser.get(f"/topics/{TOPIC}/subscriptions/billing")).text
    await responses.close()
    assert ">ann" in page
    assert "Pulsar-Test-v1" in page


async def test_the_metrics_count_clients_and_their_messages(stuck, registry):
    stuck.tell("permits", consumer_id=0, count=10)
    await stuck.receive("delivery")
    names = (
        "pulsar_connections",
        "pulsar_producers",
        "broker_published_messages_total",
        "broker_delivered_messages_total",
    )
    assert [registry.get_sample_value(f"magnetar_{name}") for name in names] == [1, 1, 3, 3]


@pytest.mark.process
def test_a_client_reconnects_to_a_restarted_test_server():
    import pulsar

    with StandaloneServer(pulsar=True) as server, closing(pulsar.Client(server.pulsar_url)) as client:
        producer = client.create_producer("orders")
        producer.send(b"before")
        server.stop()
        server.start()
        producer.send(b"after")
        reader = client.create_reader("orders", pulsar.MessageId.earliest)
        assert [reader.read_next(20_000).data() for _ in range(2)] == [b"before", b"after"]
        listed = httpx.get(f"{server.http_url}/admin/v2/persistent/public/default", trust_env=False)
        assert listed.json() == [f"persistent://{TOPIC}"]


async def test_why_does_not_blame_consumers_for_the_delay_of_a_producer(raw, native):
    await raw.ask("subscribe", topic=TOPIC, subscription="billing", type="SHARED")
    await raw.producer(TOPIC)
    await raw.publish(b"later", deliver_at_ms=1 << 45)
    await raw.publish(b"now")
    raw.tell("permits", consumer_id=0, count=10)
    await raw.receive("delivery")
    causes = await native.admin.subscriptions.explain(TOPIC, "billing")
    assert "Pulsar producers delayed 1 message" in str(causes)
