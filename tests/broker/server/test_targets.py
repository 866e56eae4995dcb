"""Callers notice that another server answers at an address, and find the right one when the address leads there again.

A proxy stands for a DNS name: a change of its target affects only new connections.
"""

import asyncio
from contextlib import AsyncExitStack

import pytest

from magnetar.client import EARLIEST, ClusterUnavailable, connect
from magnetar.client._transport import lookup
from magnetar.node.rpc import RpcError
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.v1 import admin_pb2
from testing.broker_world import PATIENCE_S, Cluster, eventually
from testing.delaying_proxy import DelayingProxy


@pytest.fixture
async def name():
    async with AsyncExitStack() as stack:

        async def start(port=0):
            proxy = await stack.enter_async_context(DelayingProxy(port, 0))
            proxy.address = f"127.0.0.1:{proxy.port}"
            return proxy

        yield start


@pytest.fixture
async def other_cluster(tmp_path):
    (tmp_path / "other").mkdir()
    async with Cluster(tmp_path / "other") as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        yield cluster


async def publish(address, **options):
    async with connect(address, **options) as client, client.producer("t") as producer:
        return (await producer.send(b"")).offset


async def owner_behind(cluster, name):
    """Returns the owner of the topic, the name that it advertises, and a second broker, which does not relay."""
    advertised = await name()
    owner = await cluster.start_broker(advertised_address=advertised.address)
    advertised.target_port = owner.port
    await publish(owner.address)
    second = await cluster.start_broker("second", relay=False)
    await eventually(lambda: len(second.view.brokers()) == 2)
    return owner, advertised, second


async def test_a_broker_replaces_a_channel_at_which_another_broker_answers(cluster, name):
    owner, advertised, second = await owner_behind(cluster, name)
    advertised.target_port = second.port
    await second.peers.close()

    async def problem():
        request, response = admin_pb2.ClusterLevelRequest(), admin_pb2.ClusterLevelResponse
        try:
            await second.peers.call(owner.address, ADMIN_SERVICE + "ClusterLevel", request, response)
        except RpcError as refused:
            return refused.message

    assert "a different broker answers" in await problem()
    advertised.target_port = owner.port
    async with asyncio.timeout(PATIENCE_S):
        while await problem():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_redirect_is_not_followed_into_a_cluster_with_the_same_names(cluster, other_cluster, name):
    owner, advertised, second = await owner_behind(cluster, name)
    twin = await other_cluster.start_broker(advertised_address=owner.address)
    advertised.target_port = twin.port
    assert await publish(twin.address) == 0
    with pytest.raises(
        ClusterUnavailable, match=f"sent this client to {owner.address}, but a broker of another cluster"
    ):
        await publish(second.address, timeout=2)
    assert await publish(twin.address) == 1


@pytest.mark.parametrize("is_configured", [False, True])
async def test_a_producer_finds_its_broker_when_the_name_is_corrected(cluster, name, is_configured):
    owner, advertised, second = await owner_behind(cluster, name)
    advertised.target_port = second.port
    rejected, check = [], second.ports.targets.check

    def noting(target):
        try:
            return check(target)
        except RpcError:
            rejected.append(target)
            raise

    second.ports.targets.check = noting
    sending = asyncio.create_task(publish(owner.address if is_configured else second.address))
    await eventually(lambda: len(rejected) > 2)
    advertised.target_port = owner.port
    assert await sending == 1


async def test_a_client_continues_when_another_cluster_takes_over_its_configured_address(cluster, other_cluster, name):
    first = await cluster.start_broker()
    _, _, entry = await owner_behind(other_cluster, name)
    configured = await name(first.port)
    async with connect(configured.address) as client, client.producer("t") as producer:
        assert (await producer.send(b"")).offset == 0
        configured.target_port = entry.port
        await cluster.kill(first)
        assert (await producer.send(b"")).offset == 1


@pytest.mark.parametrize("kind", ["queue_consumer", "stream_consumer", "reader"])
async def test_offsets_of_a_replaced_server_mean_nothing_to_its_successor(cluster, other_cluster, name, kind):
    async def fill(broker, payloads):
        async with connect(broker.address) as client, client.producer("t") as producer:
            if kind != "reader":
                await client.admin.subscriptions.create("t", "s", type=kind.partition("_")[0])
            return [await producer.send(payload) for payload in payloads]

    configured = await name()
    first, second = [await one.start_broker(advertised_address=configured.address) for one in (cluster, other_cluster)]
    configured.target_port = first.port
    ids = await fill(first, [b"old"] * 2)
    options = {"create": False} if kind == "reader" else {"subscription": "s"}
    async with connect(configured.address) as client, getattr(client, kind)("t", start=EARLIEST, **options) as consumer:
        held = [await consumer.receive(timeout=PATIENCE_S) for _ in ids]
        configured.target_port = second.port
        assert (await fill(second, [b"0", b"1", b"2"]))[:2] == ids
        await cluster.kill(first)
        if kind != "reader":
            await consumer.ack(held[0])
        assert [(await consumer.receive(timeout=PATIENCE_S)).payload for _ in range(3)] == [b"0", b"1", b"2"]
        if kind != "reader":
            await consumer.ack(held[1])
            assert (await client.admin.subscriptions.describe("t", "s")).backlog_messages == 3


@pytest.mark.parametrize("kind", ["reader", "table"])
async def test_all_shards_are_read_if_the_successors_topic_is_older(cluster, other_cluster, name, kind, monkeypatch):
    async def fill(broker, keys, shards):
        configured.target_port = broker.port
        async with connect(broker.address) as client:
            await client.admin.topics.create("t", shards=shards)
            async with client.producer("t") as producer:
                await producer.send_many([b"value"] * len(keys), keys=keys)

    monkeypatch.setattr(lookup, "CLOCKS_DIFFER_US", 0)
    configured, keys = await name(), list("abcdefgh")
    first, second = [await one.start_broker(advertised_address=configured.address) for one in (cluster, other_cluster)]
    await fill(second, keys, 2)
    await fill(first, ["old"], 1)
    async with connect(configured.address) as client, getattr(client, kind)("t") as opened:
        assert "old" in (opened if kind == "table" else [(await opened.receive(PATIENCE_S)).key])
        configured.target_port = second.port
        await cluster.kill(first)
        if kind == "table":
            await eventually(lambda: sorted(opened) == keys)
        else:
            assert sorted([(await opened.receive(PATIENCE_S)).key for _ in keys]) == keys


@pytest.mark.parametrize("has_same_ids", [True, False])
async def test_clients_continue_in_the_older_topic_of_a_successor(
    cluster, other_cluster, name, has_same_ids, monkeypatch
):
    monkeypatch.setattr(lookup, "CLOCKS_DIFFER_US", 0)
    first, second = await cluster.start_broker(), await other_cluster.start_broker()
    configured, keys = await name(first.port), list("abcdefgh")
    async with connect(second.address) as client:
        if not has_same_ids:
            await client.admin.topics.create("other")
        await client.admin.topics.create("t", shards=2)
    async with (
        connect(configured.address, timeout=PATIENCE_S) as client,
        client.producer("t") as producer,
        client.reader("t", start=EARLIEST) as reader,
    ):
        await producer.send(b"", key="old")
        assert (await reader.receive(PATIENCE_S)).key == "old"
        configured.target_port = second.port
        await cluster.kill(first)
        sent = await asyncio.gather(*(producer.send(b"", key=key) for key in keys))
        assert len({one.shard for one in sent}) == 2
        assert sorted([(await reader.receive(PATIENCE_S)).key for _ in keys]) == keys
