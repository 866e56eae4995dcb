"""Measures a cluster that has many topics, of which few are active: memory, idle CPU time, listings and failover.

    python tests/performance/many_topics.py [--topics 10000 100000] [--active 1000] [--metadata etcd|server]
        [--lease-s 5]

Each number of topics gets its own cluster of a metadata store, three bookies and two brokers. Every topic has one
message and one subscription that has not read it. An active topic also has a connected producer. A run has these steps:

1. The topics are stored while no broker runs (`copied_topics.py`). The brokers then start and take them over.
2. The producers connect and publish once. CPU time and memory are measured while they publish nothing.
3. Each listing is requested once, while one producer publishes to each broker and records its longest wait.
4. One broker is killed. Times count from then, and include the time until the broker's lease expires.

The result is a Markdown table with one column for each number of topics. On a busy machine, compare the CPU times.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path

import psutil
from confluent_kafka.admin import AdminClient

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import LEASE_S, METADATA, STILL, Cluster, MetadataKind
from performance.copied_topics import copy_topic

from magnetar.client import Client, Producer, connect
from magnetar.node.settings import BrokerSettings
from magnetar.runtime.bounded import bounded_map

NAMESPACE = "public/default"
SUBSCRIPTION = "reader"
MESSAGE = b"x" * 100
TIMEOUT_S = 300.0
POLL_S = 0.5
IDLE_S = 300.0
"""How long the idle cluster is measured. This covers the work that servers do only every five minutes."""
SETTLED_S, SETTLED_SHARE, SETTLE_S_MAX = 5.0, 0.15, 120.0
"""The cluster has settled once it has used less than SETTLED_SHARE of a core for SETTLED_S."""
CLIENTS_AT_ONCE = 64

Figures = dict[str, str]


class Run:
    """The measurements of one cluster."""

    def __init__(self, cluster: Cluster, topics: int, active: int) -> None:
        self._cluster = cluster
        self._names = [f"{NAMESPACE}/topic-{number}" for number in range(topics)]
        # Take neighbours, because topics with consecutive shard ids belong to different brokers.
        self._active = self._names[:active]
        self.figures: Figures = {}

    def _note(self, name: str, figure: str) -> None:
        self.figures[name] = figure
        print(f"{len(self._names):,} topics: {name}: {figure}", file=sys.stderr, flush=True)

    def _cpu_s(self, names: Sequence[str]) -> float:
        alive = (process for name in names if (process := self._cluster.processes[name]).alive)
        return sum(sum(psutil.Process(process.pid).cpu_times()[:2]) for process in alive)

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        servers = list(self._cluster.processes)
        began, spent_s = time.monotonic(), self._cpu_s(servers)
        yield
        self._note(name, f"{time.monotonic() - began:.2f} s ({self._cpu_s(servers) - spent_s:.2f} s of CPU time)")

    async def _until_taken_over(self, brokers: Sequence[str]) -> None:
        def taken() -> float:
            states = "magnetar_broker_shards_at_rest", "magnetar_broker_served_shards"
            return sum(self._cluster.metric(broker, state) for broker in brokers for state in states)

        async with asyncio.timeout(TIMEOUT_S):
            while await asyncio.to_thread(taken) < len(self._names):  # noqa: ASYNC110  # other processes do the work
                await asyncio.sleep(POLL_S)

    async def fill(self) -> None:
        """Stores the topics, and leaves the brokers stopped."""
        cluster, original = self._cluster, f"{NAMESPACE}/original"
        async with connect(cluster.servers) as client, client.producer(original) as producer:
            await client.admin.subscriptions.create(original, SUBSCRIPTION, type="stream")
            await producer.send(MESSAGE)
        for broker in cluster.brokers:
            cluster.processes[broker].terminate()
        name = BrokerSettings.model_fields["cluster"].default
        await copy_topic(f"etcd://{cluster.address(METADATA)}", name, original, self._names)

    async def measure(self) -> None:
        cluster = self._cluster
        with self._timed("Both brokers start and take over all topics"):
            cluster.restart(*cluster.brokers)
            await self._until_taken_over(cluster.brokers)
        async with connect(cluster.servers, timeout=TIMEOUT_S) as client, AsyncExitStack() as stack:
            with self._timed("The producers connect and publish once"):
                producers = await bounded_map(partial(_connected, client, stack), self._active, CLIENTS_AT_ONCE)
            await self._settle()
            await self._idle()
            await self._listings(client, producers)
            await self._failover(producers)
            async with client.stream_consumer(self._names[-1], subscription=SUBSCRIPTION) as consumer:
                assert (await consumer.receive()).payload == MESSAGE

    async def _settle(self) -> None:
        """Waits until the servers have done the work that follows a start, such as reading the backlogs."""
        servers = list(self._cluster.processes)
        for _ in range(round(SETTLE_S_MAX / SETTLED_S)):
            spent_s = self._cpu_s(servers)
            await asyncio.sleep(SETTLED_S)
            if self._cpu_s(servers) - spent_s < SETTLED_SHARE * SETTLED_S:
                return

    async def _idle(self) -> None:
        cluster = self._cluster
        roles = {"a broker": cluster.brokers, "a bookie": cluster.bookies, "the metadata store": [METADATA]}
        before = {role: self._cpu_s(names) for role, names in roles.items()}
        await asyncio.sleep(IDLE_S)
        for role, names in roles.items():
            share = (self._cpu_s(names) - before[role]) / IDLE_S / len(names)
            size_bytes = max(psutil.Process(cluster.pid(name)).memory_info().rss for name in names)
            self._note(f"CPU time and memory of {role}", f"{100 * share:.1f} % of a core, {size_bytes / 1e6:.0f} MB")

    async def _listings(self, client: Client, producers: Sequence[Producer]) -> None:
        cluster, admin = self._cluster, client.admin
        kafka = AdminClient({"bootstrap.servers": cluster.kafka_servers, "socket.timeout.ms": int(TIMEOUT_S * 1000)})
        metrics = partial(cluster.metric, cluster.brokers[0], "magnetar_broker_owned_shards")
        listings: dict[str, Callable[[], Awaitable[object]]] = {
            "`magnetar topics list`": admin.topics.list,
            "`magnetar brokers list`": admin.brokers.list,
            "`magnetar bookies list`": admin.bookies.list,
            "`magnetar cluster health`": admin.cluster.health,
            "`magnetar cluster traffic`": admin.cluster.traffic,
            "A broker's metrics": partial(asyncio.to_thread, metrics),
            "Kafka's Metadata request for one topic": partial(asyncio.to_thread, kafka.list_topics, "topic-0"),
            "Kafka's Metadata request for all topics": partial(asyncio.to_thread, kafka.list_topics, None, TIMEOUT_S),
        }
        waits_s: list[float] = []
        probes = [asyncio.create_task(_probe(one, waits_s)) for one in producers[-len(cluster.brokers) :]]
        for name, request in listings.items():
            with self._timed(name):
                await request()
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
        self._note("Longest wait of a producer during these requests", f"{1000 * max(waits_s):.0f} ms")

    async def _failover(self, producers: Sequence[Producer]) -> None:
        victim, *survivors = self._cluster.brokers
        self._cluster.kill(victim)
        with self._timed("A broker is killed: all its topics have a new owner"):
            with self._timed("A broker is killed: all producers have published again"):
                await asyncio.gather(*(producer.send(MESSAGE) for producer in producers))
            await self._until_taken_over(survivors)


async def _connected(client: Client, stack: AsyncExitStack, topic: str) -> Producer:
    """Returns a producer that has published one message."""
    producer = await stack.enter_async_context(client.producer(topic))
    await producer.send(MESSAGE)
    return producer


async def _probe(producer: Producer, waits_s: list[float]) -> None:
    while True:
        began = time.monotonic()
        await producer.send(MESSAGE)
        waits_s.append(time.monotonic() - began)
        await asyncio.sleep(POLL_S / 5)


async def measured(topics: int, active: int, metadata: MetadataKind, lease_s: float, data_dir: Path) -> Figures:
    settings = {"broker": {**STILL["broker"], "lease_s": lease_s}, "bookie": {"lease_s": lease_s}}
    with (
        tempfile.TemporaryDirectory(prefix="magnetar-topics-", dir=data_dir) as folder,
        Cluster(Path(folder), metadata=metadata, settings=settings, kafka=True) as cluster,
    ):
        run = Run(cluster, topics, active)
        await run.fill()
        await run.measure()
        return run.figures


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--topics", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--active", type=int, default=1_000, help="the number of topics that have a producer")
    parser.add_argument("--metadata", choices=["etcd", "server"], default="etcd")
    parser.add_argument("--lease-s", type=float, default=LEASE_S, help="raise it on a busy machine")
    parser.add_argument("--data-dir", type=Path, default=Path())
    asked = parser.parse_args()
    if not 2 <= asked.active <= min(asked.topics):
        parser.error("--active must be at least 2, and at most the smallest number of topics")
    data_dir = asked.data_dir.resolve()
    columns = [await measured(topics, asked.active, asked.metadata, asked.lease_s, data_dir) for topics in asked.topics]
    print("| | " + " | ".join(f"{topics:,} topics" for topics in asked.topics) + " |")
    print("|---|" + "---|" * len(columns))
    for name in columns[0]:
        print(f"| {name} | " + " | ".join(figures[name] for figures in columns) + " |")


if __name__ == "__main__":
    asyncio.run(main())
