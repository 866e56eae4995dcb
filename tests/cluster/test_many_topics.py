"""A cluster with 2,000 active topics and light traffic loses and reorders nothing when its servers restart."""

import asyncio
import os
import random
import signal
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest
from cluster.harness import METADATA, Cluster

from magnetar.cli.bench.topics import in_groups
from magnetar.client import EARLIEST, LATEST, connect

TOPICS = [f"customer-{number}" for number in range(int(os.environ.get("TOPICS", "2000")))]
RATE = len(TOPICS) / 40
"""Messages per second, over all topics."""
PATIENCE_S = 300.0


def restart_one_by_one(cluster: Cluster) -> None:
    for name in (*cluster.bookies, *cluster.brokers):
        cluster.processes[name].signal(signal.SIGTERM)
        assert cluster.processes[name].wait(PATIENCE_S) == 0
        cluster.restart(name)


def cut_the_power(cluster: Cluster) -> None:
    cluster.kill(METADATA, *cluster.bookies, *cluster.brokers)
    cluster.restart_all()


async def publish_through_restarts(cluster: Cluster) -> None:
    sent: dict[str, list[int]] = defaultdict(list)
    received: dict[str, list[int]] = defaultdict(list)
    receipts, draw = [], random.Random(1)

    def send(topic: str) -> None:
        sent[topic].append(len(sent[topic]))
        receipts.append(producers[topic].send_nowait(b"%d" % sent[topic][-1]))

    async def consume(topic: str, consumer) -> None:
        async for message in consumer:
            if int(message.payload) not in received[topic]:  # A crash may cause a redelivery.
                received[topic].append(int(message.payload))
            consumer.ack(message)

    async def settle() -> None:
        for topic in TOPICS:
            send(topic)
        async with asyncio.timeout(PATIENCE_S):
            while receipts:
                await receipts.pop()
            while any(len(received[topic]) < len(sent[topic]) for topic in TOPICS):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        assert received == sent

    async with connect(cluster.servers, timeout=PATIENCE_S) as client, AsyncExitStack() as stack:
        enter = stack.enter_async_context
        producers = dict(zip(TOPICS, await in_groups(TOPICS, lambda one: enter(client.producer(one))), strict=True))
        consumers = await in_groups(TOPICS, lambda one: enter(client.stream_consumer(one, subscription="s")))
        for topic, consumer in zip(TOPICS, consumers, strict=True):
            stack.callback(asyncio.create_task(consume(topic, consumer)).cancel)
        await settle()
        for fault in (restart_one_by_one, cut_the_power):
            restarting = asyncio.create_task(asyncio.to_thread(fault, cluster))
            while not restarting.done():
                send(draw.choice(TOPICS))
                await asyncio.sleep(1 / RATE)
            await restarting
            await settle()
    async with connect(cluster.servers, timeout=PATIENCE_S) as client:

        async def stored(topic: str) -> list[int]:
            async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
                return [int(message.payload) async for message in reader]

        assert await in_groups(TOPICS, stored) == [sent[topic] for topic in TOPICS]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_rolling_restart_and_a_cold_start_lose_and_reorder_nothing(tmp_path) -> None:
    with Cluster(tmp_path, metadata="etcd") as cluster:
        with cluster.connect() as client:
            client.admin.namespaces.policy("public/default", retention=3600)
        asyncio.run(publish_through_restarts(cluster))
