"""A client with several addresses stores messages in only one cluster. A proxy stands for a host name."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from magnetar.client import EARLIEST, LATEST, ClusterUnavailable, InvalidArgument, connect
from magnetar.client._transport import one_cluster
from testing.broker_world import PATIENCE_S, Cluster
from testing.delaying_proxy import DelayingProxy


@pytest.fixture
async def brokers(cluster, tmp_path, monkeypatch):
    """One broker each of two clusters that have the same name."""
    monkeypatch.setattr(one_cluster, "STRAGGLERS_S", PATIENCE_S)
    (tmp_path / "other").mkdir()
    async with Cluster(tmp_path / "other") as other:
        for number in range(3):
            await other.start_bookie(f"bookie{number}")
        yield await cluster.start_broker(), await other.start_broker()


@pytest.fixture
async def hosts(brokers):
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(DelayingProxy(brokers[0].port, 0)) for _ in range(2)]


def servers(hosts):
    return ",".join(f"127.0.0.1:{host.port}" for host in hosts)


def lead(host, broker):
    host.is_down = broker is None
    host.target_port = broker.port if broker else 0
    host.reset()


async def stored(broker):
    async with (
        connect(broker.address) as client,
        client.reader("t", start=EARLIEST, stop=LATEST, create=True) as reader,
    ):
        return [message.payload async for message in reader]


async def publish(client, payload):
    async with client.producer("t") as producer:
        await producer.send(payload)


@pytest.mark.parametrize("call", [lambda one: publish(one, b""), lambda one: one.admin.topics.create("made")])
async def test_addresses_of_two_clusters_fail_the_first_call(brokers, call):
    async with connect(",".join(one.address for one in brokers), timeout=3600) as client:
        with pytest.raises(InvalidArgument, match="different clusters") as refused:
            await call(client)
    for broker in brokers:
        assert f"{broker.address}=`{broker.ports.targets.cluster_id}`" in str(refused.value)
        assert await stored(broker) == []
        async with connect(broker.address) as client:
            assert "made" not in str(await client.admin.topics.list())


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_cluster_that_is_down_is_not_replaced_by_one_at_another_address(cluster, brokers, hosts, is_open):
    lead(hosts[1], None)
    async with connect(servers(hosts), timeout=3600) as client, client.producer("t") as producer:
        await producer.send(b"first")
        lead(hosts[1], brokers[1])
        await cluster.kill(brokers[0])
        with pytest.raises(InvalidArgument, match="different clusters") as refused:
            await (producer.send(b"second") if is_open else publish(client, b"second"))
        assert all(one.ports.targets.cluster_id in str(refused.value) for one in brokers)
        assert await stored(brokers[1]) == []
        await cluster.end_session(brokers[0])
        successor = await cluster.start_broker("successor")
        lead(hosts[1], successor)
        await publish(client, b"corrected")
    assert await stored(successor) == [b"first", b"corrected"]


async def test_a_client_follows_a_new_cluster_once_that_has_all_its_addresses(cluster, brokers, hosts):
    assert await stored(brokers[1]) == []
    async with connect(servers(hosts), timeout=PATIENCE_S) as client, client.producer("t") as producer:
        await producer.send(b"old")
        lead(hosts[0], brokers[1])
        await cluster.kill(brokers[0])
        with pytest.raises(ClusterUnavailable, match="only some of its addresses"):
            async with client.producer("u", timeout=1):
                pass
        sending = asyncio.ensure_future(producer.send(b"new"))
        lead(hosts[1], brokers[1])
        await sending
    assert await stored(brokers[1]) == [b"new"]


async def test_a_client_that_follows_its_only_address_leaves_the_former_cluster(cluster, brokers, hosts):
    await stored(brokers[0])  # This broker owns the topic, so the client's stream does not pass the proxy.
    entry = await cluster.start_broker("entry")
    lead(hosts[0], entry)
    async with connect(servers(hosts[:1]), timeout=PATIENCE_S) as client, client.producer("t") as producer:
        await producer.send(b"old")
        await stored(brokers[1])
        lead(hosts[0], brokers[1])
        await client.admin.topics.list()
        async with asyncio.timeout(PATIENCE_S):
            while not await stored(brokers[1]):
                await producer.send(b"new")


async def test_an_address_that_never_answers_delays_no_client(brokers, monkeypatch):
    monkeypatch.setattr(one_cluster, "STRAGGLERS_S", 0.01)
    monkeypatch.setattr("magnetar.client._transport.routed_rpc.PROBE_S", 3600)
    connections = []
    async with await asyncio.start_server(lambda _, writer: connections.append(writer), "127.0.0.1", 0) as silent:
        address = f"127.0.0.1:{silent.sockets[0].getsockname()[1]}"
        async with asyncio.timeout(PATIENCE_S), connect(f"{brokers[0].address},{address}", timeout=3600) as client:
            await publish(client, b"one")
        for writer in connections:
            writer.close()
