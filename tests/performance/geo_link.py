"""Checks and measures geo-replication between two secure servers. It exits with 1 if a goal is missed.

faults  Both clusters publish through a link with a delay, while shards split and merge, connections break and servers
        are killed. Each message must be stored once in each cluster, in the order of its key.
ratios  Compares catching up with publishing directly, and publishing while the peer is away with publishing locally.
unused  Compares a cluster that does not use geo-replication with an older version.
"""

import argparse
import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from magnetar.client import LATEST, Client, OperationRefused, TopicNotFound, connect
from testing.delaying_proxy import DelayingProxy
from testing.forked_server import ForkedServer
from testing.ports import free_port
from testing.released_version import RELEASED, released_environment

NAMESPACE = "shop/eu"
TOPIC = f"{NAMESPACE}/orders"
PATIENCE_S = 180.0
ROUND_TRIP_S = 0.1
KEYS = 200
BATCH = 50
OPEN_SHARDS_MAX = 4

PAYLOAD = random.Random(0).randbytes(1024)
MEASURED_BATCH = 500
CONCURRENT = 8


class Region:
    """A standalone server that requires TLS and a token, and that keeps its port when it is started again."""

    client: Client
    proxy: DelayingProxy
    """The way from the other region to this one."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.port = free_port()
        self.folder = folder / name
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        self.folder.mkdir(exist_ok=True)
        command = ["standalone", "--secure", "--data-dir", self.folder / "data", "--port", self.port]
        with (self.folder / "log").open("a") as log:
            arguments = [*command, "--http-port", 0, "--output", "json"]
            self._process = ForkedServer(arguments, stdout=subprocess.PIPE, stderr=log, text=True)
        assert self._process.stdout is not None
        assert self._process.stdout.readline(), (self.folder / "log").read_text()

    def kill(self) -> None:
        if self._process is not None:
            assert self._process.stdout is not None
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()
            self._process = None

    async def peer_context(self, port: int) -> Path:
        """Writes the context with which the other region replicates to this one, and returns its path."""
        access, context = self.client.admin.access, self.folder / "peer.toml"
        token = await access.tokens.create("peer", expires=timedelta(days=1))
        await access.grant("token:peer", f"{NAMESPACE}/*", "replicate")
        (self.folder / "peer.token").write_text(token.secret)
        values = {"server": f"127.0.0.1:{port}", "ca": "data/security/ca.crt", "token_file": "peer.token"}
        context.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))
        return context

    async def create_topic(self, topic: str, peer: Region) -> None:
        """Creates a topic with one shard, and waits until the peer has it too."""
        await self.client.admin.topics.create(topic)
        async with asyncio.timeout(PATIENCE_S):
            while True:
                with suppress(TopicNotFound):
                    await peer.client.admin.topics.describe(topic)
                    return
                await asyncio.sleep(0.05)


@asynccontextmanager
async def linked_regions(folder: Path, mode: str, round_trip_s: float) -> AsyncIterator[tuple[Region, Region]]:
    """Yields two regions that replicate NAMESPACE. Without a delay, they do not connect through their proxies."""
    east, west = Region(folder, "east"), Region(folder, "west")
    async with AsyncExitStack() as stack:
        for region in (east, west):
            stack.callback(region.kill)
            await asyncio.to_thread(region.start)
            context = region.folder / "data/security/client.toml"
            region.client = await stack.enter_async_context(connect(context=context, timeout=PATIENCE_S))
            region.proxy = await stack.enter_async_context(DelayingProxy(region.port, round_trip_s))
        for region, peer in ((east, west), (west, east)):
            context = await peer.peer_context(peer.proxy.port if round_trip_s else peer.port)
            await region.client.admin.geo.add_peer(peer.name, context)
        await east.client.admin.geo.enable(NAMESPACE, "west", mode=mode)
        yield east, west


# --- faults ---


class Workload:
    """Publishes numbered messages in one region, and disturbs that region."""

    def __init__(self, region: Region, seed: int) -> None:
        self.region = region
        self.sent = 0
        self.is_publishing = True
        self.events: Counter[str] = Counter()
        self._rng = random.Random(f"{seed} {region.name}")

    async def publish(self) -> None:
        async with self.region.client.producer(TOPIC) as producer:
            while self.is_publishing:
                numbers = range(self.sent, self.sent + BATCH)
                payloads = [f"{self.region.name} {number}".encode() for number in numbers]
                await producer.send_many(payloads, [str(number % KEYS) for number in numbers])
                self.sent += BATCH
                await asyncio.sleep(0.02)

    async def disturb(self, cuts: int, kills: int) -> None:
        """Makes the given numbers of splits or merges, kills and outages of the link, in a random order."""
        events = [self._cut] * cuts + [self._kill] * kills + [self._break_link] * kills
        self._rng.shuffle(events)
        for event in events:
            await asyncio.sleep(self._rng.uniform(0.1, 0.6))
            await event()

    async def _cut(self) -> None:
        topics = self.region.client.admin.topics
        async with asyncio.timeout(PATIENCE_S):
            while True:
                shards = sorted((await topics.describe(TOPIC)).shards, key=lambda one: one.slots)
                is_open = [one.shard for one in shards if one.state == "OPEN"]
                with suppress(OperationRefused):
                    if len(is_open) > self._rng.choice([1, OPEN_SHARDS_MAX - 1]):
                        first = self._rng.randrange(len(is_open) - 1)
                        await topics.merge(TOPIC, is_open[first : first + 2])
                    else:
                        await topics.split(TOPIC, self._rng.choice(is_open))
                    self.events["splits and merges"] += 1
                    return
                await asyncio.sleep(0.1)

    async def _kill(self) -> None:
        await asyncio.to_thread(self.region.kill)
        await asyncio.to_thread(self.region.start)
        self.events["kills"] += 1

    async def _break_link(self) -> None:
        proxy = self.region.proxy
        proxy.is_down = True
        proxy.reset()
        await asyncio.sleep(self._rng.uniform(0, 1))
        proxy.is_down = False
        self.events["outages"] += 1


async def is_complete(region: Region, workloads: list[Workload]) -> bool:
    """Checks that a region has exactly the published messages, and those of each key and publisher in order."""
    found: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
    async with region.client.reader(TOPIC, stop=LATEST) as reader:
        async for message in reader:
            name, number = message.payload.decode().split()
            found[name, int(message.key or "")].append(int(number))
    wanted = {(one.region.name, key): list(range(key, one.sent, KEYS)) for one in workloads for key in range(KEYS)}
    wrong = [key for key in wanted.keys() | found.keys() if wanted.get(key) != found[key]]
    outcome = f"MISSED for {len(wrong)} keys, such as {wrong[0]}" if wrong else "met"
    print(f"{region.name} has {sum(map(len, found.values())):,} messages; none lost, repeated or reordered: {outcome}")
    return not wrong


async def faults(folder: Path, asked: argparse.Namespace) -> bool:
    async with linked_regions(folder, "active-active", ROUND_TRIP_S) as (east, west):
        await east.create_topic(TOPIC, west)
        workloads = [Workload(region, asked.seed) for region in (east, west)]
        async with asyncio.TaskGroup() as tasks:
            for workload in workloads:
                tasks.create_task(workload.publish())
            await asyncio.gather(*(workload.disturb(asked.cuts, asked.kills) for workload in workloads))
            for workload in workloads:
                workload.is_publishing = False
        began = time.monotonic()
        await east.client.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
        for workload in workloads:
            print(f"{workload.region.name} published {workload.sent:,} messages through {dict(workload.events)}")
        print(f"the links caught up {time.monotonic() - began:.1f} s after the last message")
        return all([await is_complete(region, workloads) for region in (east, west)])


# --- speed ---


async def publish_mb_per_s(client: Client, topic: str, size_mb: int) -> float:
    payloads, keys = [PAYLOAD] * MEASURED_BATCH, [str(number) for number in range(MEASURED_BATCH)]
    calls = max(1, size_mb * 10**6 // (len(PAYLOAD) * MEASURED_BATCH * CONCURRENT))
    async with client.producer(topic) as producer:

        async def send() -> None:
            for _ in range(calls):
                await producer.send_many(payloads, keys)

        began = time.perf_counter()
        await asyncio.gather(*(send() for _ in range(CONCURRENT)))
        return calls * CONCURRENT * MEASURED_BATCH * len(PAYLOAD) / 1e6 / (time.perf_counter() - began)


async def catch_up(east: Region, west: Region, topic: str, size_mb: int) -> list[float]:
    """Returns the MB/s of replicating a backlog, and the MB/s at which the backlog was published."""
    geo, describe = east.client.admin.geo, west.client.admin.topics.describe

    async def stored(region_describe) -> int:
        return sum(shard.end_offset - shard.start_offset for shard in (await region_describe(topic)).shards)

    await geo.pause(NAMESPACE)
    before = await stored(describe)
    direct = await publish_mb_per_s(east.client, topic, size_mb)
    wanted, began = await stored(east.client.admin.topics.describe), time.perf_counter()
    await geo.resume(NAMESPACE)
    async with asyncio.timeout(PATIENCE_S):
        while await stored(describe) < wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return [(wanted - before) * len(PAYLOAD) / 1e6 / (time.perf_counter() - began), direct]


async def ratios(folder: Path, asked: argparse.Namespace) -> bool:
    from performance.tiering.scenario import PAIRS, compare, judge

    results = []
    async with linked_regions(folder, "one-way", 0) as (east, west):
        for name, goal in (("whole", 0.6), ("divided", 0.3)):
            topic = f"{NAMESPACE}/{name}"
            await east.create_topic(topic, west)
            for region in (east, west):
                await region.client.admin.topics.policy(topic, auto="off")
            if name == "divided":
                await west.client.admin.topics.split(topic)
            pairs = [await catch_up(east, west, topic, asked.size_mb) for _ in range(PAIRS)]
            results.append(judge(f"MB/s of catching up with {name} batches, and of publishing", pairs, at_least=goal))
        await east.create_topic(TOPIC, west)
        await east.client.admin.topics.create("shop/local/orders")
        west.kill()
        turns = [partial(publish_mb_per_s, east.client, one, asked.size_mb) for one in (TOPIC, "shop/local/orders")]
        results.append(await compare("MB/s while the peer is away, and without a peer", *turns, at_least=0.9))
    return all(results)


async def unused(folder: Path, asked: argparse.Namespace) -> bool:
    from performance.released import LOADS, compared
    from performance.tiering.scenario import judge

    older, results = released_environment(folder / "older", asked.against), []
    for load in ("publish 1 KiB", "publish unbatched, 512 under way"):
        rates = [[ours["rate"], theirs["rate"]] for ours, theirs in compared(LOADS[load], older, 20, folder)]
        results.append(judge(f"messages/s without a peer, and of {asked.against} ({load})", rates, at_least=0.95))
    return all(results)


RUNS = {"faults": faults, "ratios": ratios, "unused": unused}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--cuts", type=int, default=30, help="the number of splits and merges in each cluster")
    parser.add_argument("--kills", type=int, default=10, help="the number of kills, and of outages, of each cluster")
    parser.add_argument("--seed", type=int, default=1, help="determines the order of the faults")
    parser.add_argument("--size-mb", type=int, default=100, help="what each turn of `ratios` publishes")
    parser.add_argument("--against", default=RELEASED, help="the commit of the older version")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked, began = parser.parse_args(), time.monotonic()
    with tempfile.TemporaryDirectory(prefix="magnetar-geo-", dir=asked.data_dir) as name:
        is_met = asyncio.run(RUNS[asked.run](Path(name).resolve(), asked))
    print(f"{asked.run}: {'all goals met' if is_met else 'A GOAL WAS MISSED'} ({time.monotonic() - began:.0f} s)")
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
