"""Checks and measures compaction with real processes. It exits with 1 if a goal is missed.

storage    Writes the same keys 20 times through 20 splits and merges, and compares a table view and the stored bytes.
neighbour  Measures another topic on the same broker during rounds and without them.
memory     Compares the broker's peak memory for one and for three times as many keys as a round can hold.
"""

import argparse
import asyncio
import re
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from cluster.harness import Cluster
from performance.tiering.latency import p99_ms
from performance.tiering.scenario import PATIENCE_S, PAYLOAD, compare, judge

from magnetar.client import Client, connect
from magnetar.managed_log.settings import LogSettings

GENERATIONS = 20
BATCH = 5_000
TURN_S = 4.0
SENDS_PER_S = 200
CACHE_BYTES = 16 << 20
"""The read cache is small, so that it is full in every run."""
MAP_KEYS = LogSettings().compaction_keys
BROKER = """
from functools import partial
from magnetar.managed_log import settings
settings.LogSettings = partial(settings.LogSettings, compaction_keys={})
from magnetar.cli.main import main
main()
"""
"""Runs a broker with another limit on the keys of a round, for which there is no setting."""


@asynccontextmanager
async def running(folder: Path, brokers: int, map_keys: int = MAP_KEYS) -> AsyncIterator[tuple[Cluster, Client]]:
    programs = {"broker": [sys.executable, "-c", BROKER.format(map_keys)]}
    settings = {"broker": {"trim_interval_s": 1, "cache_bytes": CACHE_BYTES}}
    with Cluster(folder, brokers=brokers, settings=settings, programs=programs) as cluster:
        async with connect(cluster.servers, timeout=PATIENCE_S) as client:
            yield cluster, client


def value_of(generation: int) -> bytes:
    return b"%03d" % generation + PAYLOAD[:97]


async def write(client: Client, topic: str, keys: int, generation: int) -> None:
    async with client.producer(topic) as producer:
        for first in range(0, keys, BATCH):
            names = [f"customer-{number:012d}" for number in range(first, min(keys, first + BATCH))]
            await producer.send_many([value_of(generation)] * len(names), names)


async def stored_bytes(client: Client, topic: str) -> int:
    await client.admin.topics.compact(topic, wait=True)
    shards = (await client.admin.topics.describe(topic)).shards
    return sum(segment.bytes for shard in shards for segment in shard.segments)


async def storage(folder: Path, scale: float) -> bool:
    keys = round(100_000 * scale)
    async with running(folder, brokers=2) as (cluster, client):
        topics = client.admin.topics
        for topic in ("once", "often"):
            await topics.create(topic)
            await topics.policy(topic, cleanup="compact")
        await write(client, "once", keys, 0)
        async with client.table("often") as early:
            for generation in range(GENERATIONS):
                await write(client, "often", keys, generation)
                shards = sorted((await topics.describe("often")).shards, key=lambda shard: shard.slots)
                is_open = [shard.shard for shard in shards if shard.state == "OPEN"]
                await (topics.merge("often", is_open[:2]) if len(is_open) > 2 else topics.split("often", is_open[-1]))
                if generation % 7 == 6:
                    broker = cluster.brokers[generation % 2]
                    cluster.kill(broker)
                    await asyncio.to_thread(cluster.restart, broker)
            sizes = [await stored_bytes(client, topic) / 1e3 for topic in ("often", "once")]
            async with client.table("often") as late:
                is_right = all(list(view.values()) == [value_of(GENERATIONS - 1)] * keys for view in (early, late))
    print(f"table views of {keys:,} keys: {'right' if is_right else 'WRONG'}")
    return judge("stored kB", [sizes], at_most=2) and is_right


async def messages_per_s(client: Client) -> float:
    count, began = 0, time.perf_counter()

    async def send() -> None:
        nonlocal count
        while time.perf_counter() < began + TURN_S:
            await producer.send_many([PAYLOAD[:100]] * 100)
            count += 100

    async with client.producer("neighbour") as producer:
        await asyncio.gather(*(send() for _ in range(8)))
    return count / (time.perf_counter() - began)


async def publish_p99(client: Client) -> float:
    async def send(due: float) -> float:
        await producer.send(PAYLOAD)
        return time.perf_counter() - due

    async with client.producer("neighbour") as producer:
        began, calls = time.perf_counter(), []
        for number in range(round(TURN_S * SENDS_PER_S)):
            await asyncio.sleep((due := began + number / SENDS_PER_S) - time.perf_counter())
            calls.append(asyncio.create_task(send(due)))
        return p99_ms(await asyncio.gather(*calls))


async def neighbour(folder: Path, scale: float) -> bool:
    async with running(folder, brokers=1) as (_, client):
        topics = client.admin.topics

        async def during_a_round(turn: Callable[[], Awaitable[float]]) -> float:
            await topics.create("table")
            for generation in range(2):
                await write(client, "table", round(500_000 * scale), generation)
            await topics.policy("table", cleanup="compact")
            await topics.compact("table")
            found = await turn()
            assert not (await topics.compact("table", dry_run=True)).done, "the round ended early: raise --scale"
            await topics.delete("table")
            return found

        await topics.create("neighbour")
        rate, p99 = partial(messages_per_s, client), partial(publish_p99, client)
        is_fast = await compare("messages/s during a round", partial(during_a_round, rate), rate, at_least=0.7)
        return await compare("p99 in ms during a round", partial(during_a_round, p99), p99, at_most=3) and is_fast


async def memory(folder: Path, scale: float) -> bool:
    peaks_mb, map_keys = [], round(MAP_KEYS * scale)
    for keys in (3 * map_keys, map_keys):
        async with running(folder / str(keys), brokers=1, map_keys=map_keys) as (cluster, client):
            await client.admin.topics.create("table")
            await client.admin.topics.policy("table", retention=86_400)
            await write(client, "table", keys, 0)
            await client.admin.topics.policy("table", cleanup="compact")
            began = time.perf_counter()
            await stored_bytes(client, "table")
            print(f"{keys:,} keys were compacted in {time.perf_counter() - began:.0f} s", flush=True)
            status = await asyncio.to_thread(Path(f"/proc/{cluster.pid('broker0')}/status").read_text)
            peaks_mb.append(int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1e3)
    return judge("peak memory in MB", [peaks_mb], at_most=1.2)


RUNS = {"storage": storage, "neighbour": neighbour, "memory": memory}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of keys")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked, began = parser.parse_args(), time.monotonic()
    with tempfile.TemporaryDirectory(prefix="magnetar-compaction-", dir=asked.data_dir) as name:
        is_met = asyncio.run(RUNS[asked.run](Path(name).resolve(), asked.scale))
    print(f"{asked.run}: {'all goals met' if is_met else 'A GOAL WAS MISSED'} ({time.monotonic() - began:.0f} s)")
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
