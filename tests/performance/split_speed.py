"""What a split gains: two topics get messages at full speed, in turns, and one is split over two brokers."""

import asyncio
import os
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import Cluster

from magnetar.client import Client, Producer, connect

WHOLE, SPLIT = "whole", "split"
PAYLOADS = [os.urandom(1024) for _ in range(1000)]
KEYS = [f"key-{number}" for number in range(len(PAYLOADS))]
IN_FLIGHT = 8
TIME_SLICE_S = 1.0
SPREAD_S = 60.0


def gain_of_a_split(folder: Path, turns: int) -> float:
    """Messages a second of the split topic, divided by those of the other: the median of the turns."""
    with Cluster(folder, brokers=2) as cluster:
        return asyncio.run(_measure(cluster.servers, turns))


async def _measure(servers: str, turns: int) -> float:
    async with connect(servers, timeout=60.0) as client:
        for topic in (WHOLE, SPLIT):
            await client.admin.topics.create(topic)  # Such a topic does not split by itself.
        async with client.producer(WHOLE) as whole, client.producer(SPLIT) as split:
            for producer in (whole, split):
                await _rate(producer)
            await _split_over_brokers(client, split)
            ratios = []
            for number in range(turns):
                order = -1 if number % 2 else 1
                before, after = [await _rate(producer) for producer in (whole, split)[::order]][::order]
                ratios.append(after / before)
            return median(ratios)


async def _split_over_brokers(client: Client, producer: Producer) -> None:
    await client.admin.topics.split(SPLIT)
    async with asyncio.timeout(SPREAD_S):
        while len(await _owners(client)) < 2:
            await _rate(producer)


async def _owners(client: Client) -> set[str]:
    shards = (await client.admin.topics.describe(SPLIT)).shards
    return {shard.owner for shard in shards if shard.state == "OPEN" and shard.owner}


async def _rate(producer: Producer) -> float:
    began = time.monotonic()

    async def send() -> int:
        sent = 0
        while time.monotonic() < began + TIME_SLICE_S:
            sent += len(await producer.send_many(PAYLOADS, KEYS))
        return sent

    return sum(await asyncio.gather(*(send() for _ in range(IN_FLIGHT)))) / (time.monotonic() - began)
