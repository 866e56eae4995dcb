"""The cluster, the topics and the comparison of turns that the runs share."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

from cluster.harness import Cluster

from magnetar.client import Client, connect
from testing.minio_server import Minio

PAYLOAD = random.Random(0).randbytes(1024)
PAIRS = 5
PATIENCE_S = 180.0
UNLIMITED = {"tier_read_rate": 10**10, "tier_upload_rate": 10**10}
ONLY_IN_THE_ARCHIVE: dict[str, Any] = {"retention": 86_400, "offload_after": 0, "local_retention": 0}

Turn = Callable[[], Awaitable[float]]


@asynccontextmanager
async def tiered_cluster(
    folder: Path, minio: Minio, size_bytes: int, broker: dict[str, Any], **options: Any
) -> AsyncIterator[tuple[Cluster, Client]]:
    """Starts a cluster with its own prefix in the bucket. Its cache and segments are much smaller than `size_bytes`."""
    part = min(64 << 20, max(1 << 20, size_bytes // 7))
    settings = {
        "broker": {"cache_bytes": part, "segment_bytes": part, "balance": "false", "trim_interval_s": 1, **broker}
    }
    with Cluster(folder, settings={**settings, "bookie": {"gc_interval_s": 5}}, **options) as cluster:
        try:
            async with connect(cluster.servers, timeout=PATIENCE_S) as client:
                await client.admin.tier.set(minio.new_url(), **minio.options)
                yield cluster, client
        except Exception:
            for name, tail in cluster.tails():
                print(f"--- the log of {name} ---\n{tail}")
            raise


async def fill(client: Client, topic: str, size_bytes: int) -> int:
    """Publishes as fast as possible, and returns the number of messages."""
    calls = range(max(1, size_bytes // (1000 * len(PAYLOAD))))
    waiting = iter(calls)

    async def send() -> None:
        for _ in waiting:
            await producer.send_many([PAYLOAD] * 1000)

    async with client.producer(topic) as producer:
        await asyncio.gather(*(send() for _ in range(8)))
    return 1000 * len(calls)


async def evict(client: Client, topic: str) -> None:
    """Returns when none of the topic's messages is on bookies."""
    await client.admin.topics.policy(topic, **ONLY_IN_THE_ARCHIVE)
    await client.admin.tier.offload(topic, wait=True)
    async with asyncio.timeout(PATIENCE_S):
        while True:
            shards = (await client.admin.topics.describe(topic)).shards
            if not any(segment.messages for shard in shards for segment in shard.segments):
                return
            await asyncio.sleep(0.2)


async def compare(name: str, measured: Turn, baseline: Turn, *, at_least: float = 0, at_most: float = 0) -> bool:
    """Runs pairs of turns in alternating order, and judges the median of their ratios."""
    pairs = []
    for number in range(PAIRS):
        order = -1 if number % 2 else 1
        pairs.append([await turn() for turn in (baseline, measured)[::order]][::-order])
    return judge(name, pairs, at_least=at_least, at_most=at_most)


def judge(name: str, pairs: list[list[float]], *, at_least: float = 0, at_most: float = 0) -> bool:
    ratios = [measured / baseline for measured, baseline in pairs]
    is_met = median(ratios) >= at_least if at_least else median(ratios) <= at_most
    measured, baseline = map(median, zip(*pairs, strict=True))
    goal = f">= {at_least}" if at_least else f"<= {at_most}"
    print(
        f"{name}: {measured:,.1f} against {baseline:,.1f}; ratio {median(ratios):.2f} ({min(ratios):.2f} to "
        f"{max(ratios):.2f}); goal {goal}: {'met' if is_met else 'MISSED'}",
        flush=True,
    )
    return is_met
