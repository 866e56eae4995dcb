"""What it costs to create, open, take over and hand off many shards, in calls to a real metadata server."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.client._transport import reconnect
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import Connection, Times
from magnetar.metadata.model.records import Anchor, SubscriptionType
from magnetar.metadata.server.server import MetadataServer
from magnetar.metadata.store import Delete
from magnetar.native import handshake
from magnetar.native.produce import ProduceSession
from magnetar.placement import opening_queue
from magnetar.placement.transfer import failover, incoming, target_calls
from magnetar.runtime import batcher
from magnetar.runtime.batcher import UNBATCHED_MAX
from magnetar.shard.shard import ServedShard
from testing.broker_world import KEYSPACE, PATIENCE_S, Cluster, eventually
from testing.faulty_store import FaultyStore

TOPICS = [f"public/default/t{number}" for number in range(160)]
QUIET = {"share_after_s": 3600, "trim_interval_s": 3600, "lease_s": 60}


@pytest.fixture
async def served_cluster(tmp_path):
    async with await MetadataServer.open(tmp_path / "metadata", "127.0.0.1:0", CollectorRegistry()) as server:
        cluster = Cluster(tmp_path)
        times = Times(attempt_s=PATIENCE_S, call_s=PATIENCE_S)  # The server shares a busy event loop.
        cluster.store = FaultyStore(await EtcdMetadata.open(f"etcd://{server.address}", times=times))
        async with cluster:
            for number in range(3):
                await cluster.start_bookie(f"bookie{number}")
            yield cluster


@pytest.mark.slow
async def test_a_shard_costs_less_than_one_metadata_call(served_cluster, monkeypatch):
    cluster, calls, ask = served_cluster, Counter(), Connection.ask

    async def count(connection, method, *arguments):
        calls[step] += "KV" in method.path
        return await ask(connection, method, *arguments)

    async def open_all(broker):
        shards = (broker.shard(record.topic, record.shards[0].shard_id) for record in records)
        return {served.log.end_offset for served in await asyncio.gather(*shards)}

    async def publish(broker):
        async def one(topic):
            async with client.producer(topic) as producer:
                await producer.send(b"")

        async with connect(broker.address, timeout=10 * PATIENCE_S) as client:
            await asyncio.gather(*map(one, TOPICS))

    step = "other"
    monkeypatch.setattr(Connection, "ask", count)
    monkeypatch.setattr(opening_queue, "SLOW_S", 3600)  # The counts must not depend on the speed of this machine.
    monkeypatch.setattr(batcher, "BUSY_S", 3600)
    a = await cluster.start_broker("a", **QUIET)
    step = "create"
    records = await asyncio.gather(*map(a.topics.get_or_create, TOPICS))
    step = "open"
    assert await open_all(a) == {0}
    step = "other"
    await publish(a)
    b = await cluster.start_broker("b", **QUIET)
    await cluster.kill(a)
    step = "take over"
    await cluster.store.txn([], [Delete(KEYSPACE.broker("a"))])
    await eventually(lambda: len(b.view.brokers()) == 1)
    assert await open_all(b) == {1}
    step = "other"
    await publish(b)
    c = await cluster.start_broker("c", **QUIET)
    await eventually(lambda: len(b.view.brokers()) == 2)
    step = "hand off"
    cluster.brokers.remove(b)
    await b.stop()
    assert await open_all(c) == {2}
    del calls["other"]
    assert len(calls) == 4
    assert max(calls.values()) < len(TOPICS), calls


async def test_an_opening_uses_the_claim_that_a_takeover_has_made(cluster, monkeypatch):
    monkeypatch.setattr(failover, "RECOVERIES_MAX", 0)
    a = await cluster.start_broker("a", **QUIET)
    async with connect(a.address) as client:
        for topic in TOPICS[:2]:
            async with client.producer(topic) as producer:
                await producer.send(b"")
    kept, lost = a.served
    b = await cluster.start_broker("b", **QUIET)
    await cluster.kill(a)
    await cluster.end_session(a)
    await eventually(lambda: len(b.placement.takeovers._claimed) == 2)
    served = await b.shard(kept.topic, kept.shard_id)
    assert (served.log.end_offset, served.log.record.epoch) == (1, kept.log.record.epoch + 1)
    # A claim that another broker has overridden opens nothing.
    c = await cluster.start_broker("c", **QUIET)
    await c.ownership.seize(lost.shard_id)
    [refused] = await asyncio.gather(b.shard(lost.topic, lost.shard_id), return_exceptions=True)
    assert not isinstance(refused, ServedShard)
    assert b.served.get(lost.shard_id) is None


async def test_of_many_producers_only_those_with_messages_reconnect_at_once(cluster, monkeypatch):
    monkeypatch.setattr(reconnect, "SPREAD_LINKS_MIN", 4)
    monkeypatch.setattr(reconnect, "SPREAD_S_PER_LINK", 1e9)
    monkeypatch.setattr(reconnect, "SPREAD_S_MAX", 1e9)
    a = await cluster.start_broker("a", **QUIET)
    async with connect(a.address, timeout=PATIENCE_S) as client, AsyncExitStack() as stack:
        producers = [await stack.enter_async_context(client.producer(topic)) for topic in TOPICS[:4]]
        await asyncio.gather(*(producer.send(b"") for producer in producers))
        b = await cluster.start_broker("b", **QUIET)
        await eventually(lambda: len(a.view.brokers()) == 2)
        cluster.brokers.remove(a)
        await a.stop()
        for count, producer in enumerate(producers, 1):
            await producer.send(b"")
            assert sum(shard.in_use for shard in b.served) == count


@pytest.mark.parametrize("kind", ["queue_consumer", "stream_consumer"])
async def test_waiting_consumers_of_a_large_client_reconnect_at_once(cluster, monkeypatch, kind):
    monkeypatch.setattr(reconnect, "SPREAD_LINKS_MIN", 1)
    monkeypatch.setattr(reconnect, "SPREAD_S_PER_LINK", 1e9)
    monkeypatch.setattr(reconnect, "SPREAD_S_MAX", 1e9)
    a = await cluster.start_broker("a", **QUIET)
    async with connect(a.address) as client, getattr(client, kind)(TOPICS[0], subscription="s") as consumer:
        b = await cluster.start_broker("b", **QUIET)
        await eventually(lambda: len(a.view.brokers()) == 2)
        cluster.brokers.remove(a)
        await a.stop()
        async with connect(b.address) as other, other.producer(TOPICS[0]) as producer:
            await producer.send(b"after")
        async with asyncio.timeout(PATIENCE_S):
            assert (await consumer.receive()).payload == b"after"


@pytest.mark.parametrize("problem", ["none", "old target", "one is slow"])
async def test_shards_are_handed_off_together_whatever_happens_to_the_batch(cluster, monkeypatch, problem):
    a = await cluster.start_broker("a", **QUIET)
    shards = [shard.shard_id for shard in (await a.topics.create(TOPICS[0], 12)).shards]
    await asyncio.gather(*(a.shard(TOPICS[0], shard) for shard in shards))
    b = await cluster.start_broker("b", **QUIET)
    await eventually(lambda: len(a.view.brokers()) == 2)
    methods, call, plan, slow = Counter(), a.peers.call, b.served.plan_ledger, set()

    async def count(address, method, *arguments, **options):
        methods[name := method.rpartition("/")[2]] += 1
        is_unknown = problem == "old target" and name == "HandOffShards"
        return await call(address, method + "Unknown" * is_unknown, *arguments, **options)

    async def plan_slowly(topic, shard_id, epoch):
        if shard_id in slow:
            slow.clear()
            await asyncio.Event().wait()
        return await plan(topic, shard_id, epoch)

    for module, timeout in (target_calls, "READY_S"), (incoming, "SILENCE_S"), (incoming, "BATCH_S"):
        monkeypatch.setattr(module, timeout, PATIENCE_S)
    if problem == "one is slow":
        # With the topic and ledger ids at hand, the target prepares the other shards before any timer can fire.
        await plan(await b.topics.get(TOPICS[0]), shards[0], 2)
        slow.add(shards[-1])
        monkeypatch.setattr(incoming, "BATCH_S", 0.1)
    monkeypatch.setattr(a.peers, "call", count)
    monkeypatch.setattr(b.served, "plan_ledger", plan_slowly)
    cluster.brokers.remove(a)
    await a.stop()
    assert {shard.shard_id: shard.log.record.epoch for shard in b.served} == dict.fromkeys(shards, 2)
    alone = {"none": UNBATCHED_MAX, "old target": 12, "one is slow": UNBATCHED_MAX + 1}
    assert methods["ReceiveShard"] == alone[problem]


@pytest.mark.parametrize(("announced", "frames"), [(8, [8, 4]), (0, [1] * 12)], ids=["current broker", "older broker"])
async def test_the_producers_of_many_shards_are_opened_with_few_frames(cluster, monkeypatch, announced, frames):
    sizes, handle = [], ProduceSession._open_and_close

    def count(session, requests):
        sizes.append(len(requests))
        handle(session, requests)

    monkeypatch.setattr(handshake, "PRODUCER_CHANGES_MAX", announced)
    monkeypatch.setattr(ProduceSession, "_open_and_close", count)
    a = await cluster.start_broker("a", **QUIET)
    record = await a.topics.create(TOPICS[0], 12)
    await asyncio.gather(*(a.shard(TOPICS[0], shard.shard_id) for shard in record.shards))
    await eventually(lambda: all(a.view.address(shard.shard_id) for shard in record.shards))
    async with connect(a.address, timeout=PATIENCE_S) as client, client.producer(TOPICS[0]) as producer:
        await producer.send_many([b""] * 500, list(map(str, range(500))))
        assert sizes == frames
    assert sum(shard.log.end_offset for shard in a.served) == 500


async def test_the_requests_of_a_takeover_per_shard(cluster, monkeypatch):
    """Counts requests before they are batched, so the numbers do not depend on timing."""
    requests, topics = Counter(), TOPICS[:16]

    def count(kind, method):
        call = getattr(kind, method)

        def counted(*arguments, **options):
            requests[method] += 1
            return call(*arguments, **options)

        monkeypatch.setattr(kind, method, counted)

    a = await cluster.start_broker("a", **QUIET)
    async with connect(a.address) as client:
        for topic in topics:
            async with client.queue_consumer(topic, subscription="s") as consumer, client.producer(topic) as producer:
                for _ in range(2):
                    await producer.send(b"")
                    await consumer.ack(await consumer.receive())
    shards = list(a.served)
    monkeypatch.setattr(failover, "RECOVERIES_MAX", 0)
    b = await cluster.start_broker("b", **QUIET)
    await cluster.kill(a)
    for method in ("get", "range", "txn"):
        count(FaultyStore, method)
    for method in ("read_lac", "read", "add"):
        count(type(cluster._directories[-1].rpc("bookie0")), method)
    await cluster.end_session(a)
    await eventually(lambda: len(b.placement.takeovers._claimed) == len(topics))
    for former in shards:
        shard = await b.shard(former.topic, former.shard_id)
        await shard.subscription("s", SubscriptionType.QUEUE, Anchor.LATEST, create=False)
        assert not shard.log.ownership._shard.ledgers, "no ledger is created until something is written"
    # Each of two ledgers is fenced, read and written back on three bookies. Then the first entry, the cursors and the
    # producers are read. One transaction closes the ledgers, and the claims share a few. Rounding down leaves out the
    # requests that do not depend on the number of shards.
    allowed = Counter(read_lac=6, read=9, add=6, get=3, range=1, txn=1)
    assert not Counter({method: number // len(topics) for method, number in requests.items()}) - allowed, requests
