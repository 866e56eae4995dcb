"""Compares cold reads with reads from bookies, and a cluster that does not use tiering with an older version.

The brokers' rate limits for the store are lifted, because the default limit would be the result. Both MinIO and the
bookies read from the page cache.
"""

import time
from argparse import Namespace
from functools import partial
from pathlib import Path

from performance.released import LOADS, compared
from performance.tiering.scenario import PAIRS, PAYLOAD, UNLIMITED, compare, evict, fill, judge, tiered_cluster

from magnetar.client import LATEST, Client
from testing.minio_server import Minio
from testing.released_version import released_environment


async def read_mb_per_s(client: Client, topic: str, messages: int) -> float:
    began = time.perf_counter()
    async with client.reader(topic, stop=LATEST) as reader:
        assert sum([len(batch.payloads) async for batch in reader.batches()]) == messages
    return messages * len(PAYLOAD) / 1e6 / (time.perf_counter() - began)


async def run(folder: Path, minio: Minio, asked: Namespace) -> bool:
    async with tiered_cluster(folder / "cluster", minio, asked.size, UNLIMITED, brokers=1) as (_, client):
        turns = []
        for topic in ("cold", "local"):
            await client.admin.topics.create(topic, shards=1)
            turns.append(partial(read_mb_per_s, client, topic, await fill(client, topic, asked.size)))
        await evict(client, "cold")
        results = [await compare("MB/s from the archive, and from bookies", *turns, at_least=0.7)]
    older = released_environment(folder / "older", asked.against)
    for load in ("publish 1 KiB", "consume 100 B in batches"):
        pairs = compared(LOADS[load], older, max(PAIRS, round(20 * asked.scale)), folder)
        rates = [[ours["rate"], theirs["rate"]] for ours, theirs in pairs]
        results.append(judge(f"messages/s without tiering, and of {asked.against} ({load})", rates, at_least=0.95))
    return all(results)
