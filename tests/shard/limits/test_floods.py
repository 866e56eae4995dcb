"""A flood behind slow disks slows down only those who flood, with real clients of all three protocols."""

import asyncio
import random
import time
from contextlib import AsyncExitStack, asynccontextmanager
from statistics import median

import pulsar
import pytest
from confluent_kafka import Producer
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from testing.broker_world import Cluster, eventually
from testing.memory_entry_store import MemoryEntryStore
from testing.pulsar import address_of

BYTES_PER_S = 2_000_000
BATCH = random.Random(1).randbytes(400_000)
TOPICS = [f"bulk{number}" for number in range(30)]
GOAL_S = 1 + 2 * len(BATCH) / BYTES_PER_S
"""The flood's first batches alone take 6 s, which is longer than the timeout of an add."""


class SlowStore(MemoryEntryStore):
    def __init__(self):
        super().__init__()
        self.is_slow, self.works = True, asyncio.Event()
        self.works.set()

    async def commit(self, writes):
        await self.works.wait()
        await asyncio.sleep(self.is_slow * sum(len(data) for _, _, data in writes.entries) / BYTES_PER_S)
        return await super().commit(writes)


@asynccontextmanager
async def slow_cluster(folder, bookies, **settings):
    async with Cluster(folder) as cluster:
        for name in bookies:
            cluster.entries[name] = SlowStore()
            await cluster.start_bookie(name)
        cluster.registry = CollectorRegistry()
        cluster.broker = await cluster.start_broker(registry=cluster.registry, pending_bytes=24 << 20, **settings)
        try:
            yield cluster
        finally:
            speed_up(cluster)


def speed_up(cluster):
    for store in cluster.entries.values():
        store.is_slow = False
        store.works.set()


def failed_members(cluster):
    return cluster.registry.get_sample_value("magnetar_ledger_reports_total", {"kind": "member_failed"})


@asynccontextmanager
async def native(broker):
    """Yields a function that opens a producer and returns its `send`, as the other two clients do."""
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect(broker.address))

        async def sender(topic):
            return (await stack.enter_async_context(client.producer(topic, compression="none"))).send

        yield sender


@asynccontextmanager
async def kafka(broker):
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{broker.protocols[0].port}", "linger.ms": 0})

    async def poll():
        while True:
            producer.poll(0)
            await asyncio.sleep(0.01)

    async def sender(topic):
        async def send(payload):
            result = asyncio.Queue()
            producer.produce(topic, payload, partition=0, on_delivery=lambda error, _: result.put_nowait(error))
            assert await result.get() is None

        return send

    polling = asyncio.create_task(poll())
    try:
        yield sender
    finally:
        polling.cancel()


@asynccontextmanager
async def pulsars(broker):
    client = pulsar.Client(f"pulsar://{address_of(broker)}", logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    loop = asyncio.get_running_loop()

    async def sender(topic):
        producer = await asyncio.to_thread(client.create_producer, topic)

        async def send(payload):
            result = asyncio.Queue()
            producer.send_async(payload, lambda outcome, _: loop.call_soon_threadsafe(result.put_nowait, outcome))
            assert await result.get() == pulsar.Result.Ok

        return send

    try:
        yield sender
    finally:
        await asyncio.to_thread(client.close)


async def opened(sender, topic):
    send = await sender(topic)
    await send(b"first")
    return send


@asynccontextmanager
async def flooding(cluster, sender):
    """Keeps a batch in flight for each topic. Every batch must be confirmed."""
    ended = asyncio.Event()

    async def flood(send):
        while not ended.is_set():
            await send(BATCH)

    sends = await asyncio.gather(*(opened(sender, topic) for topic in TOPICS))
    floods = asyncio.gather(*map(flood, sends))
    try:
        await eventually(lambda: cluster.registry.get_sample_value("magnetar_broker_batches_waiting"))
        yield
    finally:
        ended.set()
        speed_up(cluster)
        await floods


async def seconds_of(send):
    began = time.monotonic()
    await send(b"small")
    return time.monotonic() - began


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("flood_client", "tenant"), [(native, ""), (kafka, "other/ns/"), long(pulsars, ""), long(native, "other/ns/")]
)
async def test_quiet_topics_of_every_protocol_do_not_wait_behind_a_flood(tmp_path, flood_client, tenant):
    listeners = {"kafka_listen": "127.0.0.1:0", "pulsar_listen": "127.0.0.1:0"}
    async with slow_cluster(tmp_path, "abc", **listeners) as cluster, AsyncExitStack() as stack:
        bulk, *senders = [
            await stack.enter_async_context(one(cluster.broker)) for one in (flood_client, native, kafka, pulsars)
        ]
        sends = list(await asyncio.gather(*map(opened, senders, [f"{tenant}native", "kafka", "pulsar"])))
        if flood_client is native:
            sends.append(await opened(bulk, "same-connection"))
        async with flooding(cluster, bulk):
            rounds = [await asyncio.gather(*map(seconds_of, sends)) for _ in range(5)]
            pending_bytes = cluster.broker.budget.used_bytes
        # The median allows for a pause of a busy machine.
        assert max(map(median, zip(*rounds, strict=True))) < GOAL_S, rounds
        assert max(map(max, rounds)) < 3 * GOAL_S, rounds
        assert flood_client is native or pending_bytes < 3 * BYTES_PER_S
        assert cluster.registry.get_sample_value("magnetar_broker_delayed_batches_total")
        assert failed_members(cluster) == 0


@pytest.mark.long
async def test_a_bookie_that_hangs_during_a_flood_is_replaced_for_every_topic(tmp_path):
    async with (
        slow_cluster(tmp_path, "a", ensemble_size=1, write_quorum=1, ack_quorum=1) as cluster,
        native(cluster.broker) as sender,
        flooding(cluster, sender),
    ):
        cluster.entries["b"] = SlowStore()
        cluster.entries["b"].is_slow = False
        await cluster.start_bookie("b")
        cluster.entries["a"].works.clear()

        def all_moved():
            writers = [shard.log._appender.writer for shard in cluster.broker.served]
            return all(one is not None and one.record.fragments[-1].bookies == ("b",) for one in writers)

        assert not all_moved()
        async with asyncio.timeout(60):
            while not all_moved():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert await seconds_of(await opened(sender, "quiet")) < GOAL_S
