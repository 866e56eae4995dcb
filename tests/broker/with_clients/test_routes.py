"""A client works through one address, and uses direct connections when it can."""

import asyncio
import time
from datetime import timedelta

import pytest

from magnetar.client import EARLIEST, LATEST, ClusterUnavailable, connect
from magnetar.client._admin import ports
from magnetar.client._transport import reconnect, routes
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.routed_rpc import RoutedRpc
from magnetar.node import rpc as node_rpc
from magnetar.runtime.backoff import ExponentialBackoff
from testing.broker_world import eventually, sampled
from testing.delaying_proxy import DelayingProxy
from testing.hidden_brokers import network as network


def relayed(broker):
    return sampled(broker.metrics.relay.streams, "magnetar_broker_relayed_streams", protocol="native")


async def publish(client, payload=b""):
    async with client.producer("t") as producer:
        return (await producer.send(payload)).offset


@pytest.fixture
async def owner(cluster):
    """Owns the topic, which has one message, and coordinates the transactions."""
    owner = await cluster.start_broker()
    async with connect(owner.address) as client, client.producer("t") as producer, client.transaction() as transaction:
        transaction.send(producer, b"first")
    return owner


@pytest.fixture
async def entry(cluster, owner):
    return await cluster.start_broker("entry")


@pytest.mark.parametrize("fault", ["refusing", "dropping"])
async def test_everything_works_through_a_broker_that_owns_nothing(owner, entry, network, fault):
    network.leads[owner.address] = getattr(network, fault)
    large = bytes(range(256)) * 16_000
    async with connect(entry.address) as client, client.producer("t", name="p", compression="none") as producer:
        await producer.send(large)
        async with client.transaction() as transaction:
            transaction.send(producer, b"committed")
        await producer.send(b"scheduled", deliver_after=timedelta(milliseconds=1))
        async with client.queue_consumer("t", subscription="s", start=EARLIEST) as queue:
            assert [(await queue.receive()).payload for _ in range(4)] == [b"first", large, b"committed", b"scheduled"]
            assert relayed(entry) >= 2
    await eventually(lambda: not relayed(entry))


async def test_a_direct_route_needs_no_probe(owner, entry, monkeypatch):
    probes = []
    monkeypatch.setattr(routes, "SLOW_CONNECT_S", 60)
    monkeypatch.setattr(RoutedRpc, "probe", lambda *arguments: probes.append(arguments))
    async with connect(entry.address) as client:
        await publish(client)
        assert not probes
        assert not relayed(entry)


async def test_a_client_returns_to_the_direct_connection_without_losing_or_repeating(
    owner, entry, network, monkeypatch
):
    monkeypatch.setattr(routes, "RETURN_FIRST_S", 0.05)
    network.hide(owner.address)
    async with (
        connect(entry.address) as client,
        client.producer("t") as producer,
        client.stream_consumer("t", subscription="s", start=LATEST) as consumer,
    ):
        sent = []
        while len(sent) < 3 or relayed(entry):
            sent.append(b"%d" % len(sent))
            await producer.send(sent[-1])
            if len(sent) == 2:
                assert relayed(entry) >= 2
                network.leads.clear()
            await asyncio.sleep(0.01)
        await producer.send(b"last")
        assert [(await consumer.receive()).payload for _ in range(len(sent) + 1)] == [*sent, b"last"]


async def test_a_tunnel_to_the_owner_is_kept_even_while_it_is_down(owner):
    """The owner's loopback address could belong to a copy of the server on the client's host."""
    async with (
        DelayingProxy(owner.port, 0) as tunnel,
        connect(f"127.0.0.1:{tunnel.port}") as client,
        client.producer("t") as producer,
    ):
        await producer.send(b"")
        tunnel.is_down = True
        tunnel.reset()
        sending = asyncio.ensure_future(producer.send(b""))
        assert not (await asyncio.wait({sending}, timeout=1))[0]
        tunnel.is_down = False
        await sending


async def test_a_client_returns_to_a_mapped_port_without_a_search(owner, network, monkeypatch):
    monkeypatch.setattr(routes, "is_loopback_address", lambda _: False)
    monkeypatch.setattr(RoutedRpc, "probe", lambda *_: asyncio.sleep(60))
    network.hide(owner.address)
    async with (
        DelayingProxy(owner.port, 0) as mapped,
        connect(f"127.0.0.1:{mapped.port}", timeout=10) as client,
        client.producer("t") as producer,
    ):
        await producer.send(b"")
        mapped.is_down = True
        mapped.reset()
        sending = asyncio.ensure_future(producer.send(b""))
        await eventually(lambda: client._parts.rpc._routes[owner.address].path == routes.DIRECT)
        mapped.is_down = False
        await sending


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_client_goes_on_when_a_balancer_chooses_another_broker(owner, entry, monkeypatch, is_released):
    async with (
        DelayingProxy(owner.port, 0) as balancer,
        connect(f"127.0.0.1:{balancer.port}") as client,
        client.producer("t") as producer,
    ):
        await producer.send(b"")
        if is_released:
            monkeypatch.setattr(node_rpc, "target_of", lambda _: None)
        balancer.target_port = entry.port
        balancer.reset()
        await producer.send(b"")
        await eventually(lambda: not relayed(entry))


async def test_a_tunnel_may_have_the_address_that_the_owner_advertises(owner, entry, network):
    network.leads[owner.address] = entry.address
    async with connect(owner.address) as client:
        await publish(client)


async def test_a_client_changes_to_another_relay(cluster, owner, entry, network):
    second = await cluster.start_broker("second")
    network.hide(owner.address)
    async with connect(f"{entry.address},{second.address}") as client, client.producer("t") as producer:
        await producer.send(b"")
        await cluster.kill(entry)
        await producer.send(b"")
        assert relayed(second)


async def test_a_new_route_is_used_without_the_backoff_of_earlier_failures(owner, entry, network, monkeypatch):
    def after_a_failure(uniform):
        delays = ExponentialBackoff(uniform, first_s=600, max_s=600)
        delays.next_s()
        return delays

    monkeypatch.setattr(reconnect, "ExponentialBackoff", after_a_failure)
    monkeypatch.setattr(routes, "SEARCH_WAIT_S", 60)
    network.hide(owner.address)
    async with connect(entry.address, timeout=10) as client:
        assert await publish(client) > 0


async def test_a_search_for_a_relay_does_not_delay_the_error_of_a_crashed_broker(cluster, owner, entry, monkeypatch):
    monkeypatch.setattr(routes, "SEARCH_WAIT_S", 60)
    async with connect(entry.address) as client:
        await publish(client)
        monkeypatch.setattr(RoutedRpc, "probe", lambda *_: asyncio.sleep(60))
        await cluster.kill(owner)
        began = time.monotonic()
        with pytest.raises(BrokerError):
            await client._parts.rpc.call(owner.address, "/magnetar.v1.BrokerService/Resolve", b"", 30)
        assert time.monotonic() - began < 10


@pytest.mark.parametrize("fault", ["refusing", "dropping"])
async def test_the_error_names_the_redirect_and_why_it_is_not_relayed(cluster, owner, network, fault):
    entry = await cluster.start_broker("entry", relay=False)
    network.leads[owner.address] = getattr(network, fault)
    async with connect(entry.address, timeout=4 if fault == "dropping" else 2) as client:
        with pytest.raises(ClusterUnavailable, match=f"sent this client to {owner.address}.*is turned off") as caught:
            await publish(client)
    assert "start one" not in str(caught.value)


async def test_the_cluster_check_shows_relayed_brokers(cluster, owner, entry, network, monkeypatch):
    network.hide(owner.address)
    original = ports.why_unreachable
    monkeypatch.setattr(ports, "why_unreachable", lambda to, tls: original(network.leads.get(to, to), tls))
    async with connect(entry.address) as client:
        found = await client.admin.cluster.check_ports()
    assert (found.relayed, found.problems) == ({"broker broker0": entry.address}, ())
    async with connect((await cluster.start_broker("closed", relay=False)).address) as client:
        found = await client.admin.cluster.check_ports()
    assert (found.relayed, len(found.problems)) == ({}, 1)
