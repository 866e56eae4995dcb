"""Measures how long clients wait when a server, a disk or a link fails. Needs root, `ip` and `nft`.

Each fault gets a new cluster of three brokers and three bookies in network namespaces, and is never repaired. The
affected broker owns the topic and coordinates the Kafka group. Each figure is a client's longest step, in seconds:

    Producer, Kafka producer        publishes one message
    Consumer, Worker, Kafka group   receives messages and has them acknowledged or committed
    Backlog                         opens a reader and reads 4 MiB from the bookies
    Gateway                         publishes, pulls and acknowledges over HTTP

`metadata-down` has a second row for clients that start during the outage. `many-topics` kills one of two brokers, and
waits until each of many producers has published again. The exit code is 1 if a client does not resume, or if
`magnetar cluster health` does not name the failing part.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).parents[2]))

from cluster.harness import Cluster
from performance.pauses.clients import BACKLOG, CLIENTS, TOPIC
from performance.pauses.faults import FAULTS, HEALTH_SAYS, start_cluster

from magnetar.client import LATEST, MagnetarError, Producer, connect
from magnetar.runtime.bounded import bounded_map

LIMIT_S = 40.0
HEALTH_AFTER_S, WATCH_S = 6.0, 9.0
"""Both are longer than a lease."""
HEALTH_CHECKS_MAX = 4
STEP_PAUSE_S = 0.05
MANY_TOPICS = "many-topics"


class Load:
    """All kinds of clients. `longest_s` has the longest step of each, and the first step includes connecting."""

    def __init__(self, cluster: Cluster, group: str) -> None:
        self.longest_s = dict.fromkeys(CLIENTS, 0.0)
        self._completed_from_s = dict.fromkeys(CLIENTS, 0.0)
        self.tasks = [asyncio.create_task(self._run(name, cluster, group)) for name in CLIENTS]

    async def _run(self, name: str, cluster: Cluster, group: str) -> None:
        began_s = time.monotonic()
        async with CLIENTS[name](cluster, group) as step:
            while True:
                await step()
                self.longest_s[name] = max(self.longest_s[name], time.monotonic() - began_s)
                self._completed_from_s[name] = began_s
                await asyncio.sleep(STEP_PAUSE_S * (10 if name == "Backlog" else 1))
                began_s = time.monotonic()

    async def pauses(self) -> list[str]:
        """Waits until each client has completed a new step, and returns the longest steps since the last call."""
        now_s = time.monotonic()
        while min(self._completed_from_s.values()) < now_s and time.monotonic() < now_s + LIMIT_S:
            for failed in (await asyncio.wait(self.tasks, timeout=STEP_PAUSE_S))[0]:
                failed.result()
        longest_s, self.longest_s = self.longest_s, dict.fromkeys(CLIENTS, 0.0)
        return [f"{longest_s[name]:.1f}" if self._completed_from_s[name] >= now_s else "never" for name in CLIENTS]


@asynccontextmanager
async def running_load(cluster: Cluster, group: str) -> AsyncIterator[Load]:
    load = Load(cluster, group)
    try:
        yield load
    finally:
        for task in load.tasks:
            task.cancel()
        await asyncio.gather(*load.tasks, return_exceptions=True)


async def prepare(cluster: Cluster) -> tuple[str, str]:
    """Creates the topic. Returns its owner, and a Kafka group that this broker coordinates."""
    async with connect(cluster.servers) as client, client.producer(TOPIC) as producer:
        await client.admin.subscriptions.create(TOPIC, "retains-the-backlog", type="stream")
        for payload in BACKLOG:
            await producer.send(payload)
        for name, kind in (("work", "queue"), ("queue_consumer", "queue"), ("stream_consumer", "stream")):
            await client.admin.subscriptions.create(TOPIC, name, type=kind, start=LATEST)
        owner = (await client.admin.topics.describe(TOPIC)).shards[0].owner
    return owner, next(group for n in range(100) if cluster.coordinator(group := f"group-{n}") == owner)


async def health_naming(fault: str, server: str) -> list[str]:
    """Returns the findings. The check is repeated if necessary, because a slow link shows only after enough writes."""
    for _ in range(HEALTH_CHECKS_MAX):
        await asyncio.sleep(HEALTH_AFTER_S)
        findings = await health(server, 2 if fault == "metadata-down" else LIMIT_S)
        if HEALTH_SAYS.get(fault, "") in "\n".join(findings):
            break
    return findings


async def health(server: str, timeout_s: float) -> list[str]:
    try:
        async with connect(server, timeout=timeout_s) as client:
            found = await client.admin.cluster.health()
    except MagnetarError as error:
        return [str(error)]
    return [*found.problems, *found.notices]


def print_row(*cells: str) -> bool:
    """Prints a row of the table, and returns whether all clients have resumed."""
    print("| " + " | ".join(cells) + " |", flush=True)
    return "never" not in cells


async def measure(fault: str, folder: Path) -> bool:
    with ExitStack() as stack:
        cluster = start_cluster(fault, folder, stack)
        owner, group = await prepare(cluster)
        bystander = cluster.address(next(name for name in cluster.brokers if name != owner))
        async with running_load(cluster, group) as load:
            assert "never" not in await load.pauses(), "the clients did not start"
            if isinstance(begun := FAULTS[fault](cluster, owner), AbstractContextManager):
                stack.enter_context(begun)
            findings, _ = await asyncio.gather(health_naming(fault, bystander), asyncio.sleep(WATCH_S))
            has_resumed = print_row(fault, *await load.pauses())
        if fault == "metadata-down":
            async with running_load(cluster, group) as load:
                has_resumed &= print_row(f"{fault}, new clients", *await load.pauses())
        size_bytes = max(psutil.Process(one.pid).memory_info().rss for one in cluster.processes.values() if one.alive)
    is_named = HEALTH_SAYS.get(fault, "") in "\n".join(findings)
    lines = [f"largest server: {size_bytes >> 20} MiB", *(f"health: {text}" for text in findings)]
    for line in lines if is_named else [*lines, "FAILED: health does not name the failing part"]:
        print(f"    {line}", file=sys.stderr)
    return has_resumed and is_named


async def measure_many(topics: int, folder: Path) -> bool:
    async def connected(number: int) -> Producer:
        producer = await stack.enter_async_context(client.producer(f"topic-{number}"))
        await producer.send(b"x")
        return producer

    def cpu_s() -> dict[str, float]:
        alive = {name: one.pid for name, one in cluster.processes.items() if one.alive} | {"client": None}
        return {name: sum(psutil.Process(pid).cpu_times()[:2]) for name, pid in alive.items()}

    with Cluster(folder, metadata="etcd") as cluster:
        async with connect(cluster.servers, timeout=300) as client, AsyncExitStack() as stack:
            producers = await bounded_map(connected, range(topics), 64)
            began_s, before_s = time.monotonic(), cpu_s()
            cluster.kill(cluster.brokers[0])
            await asyncio.gather(*(producer.send(b"x") for producer in producers))
            pause_s, after_s = time.monotonic() - began_s, cpu_s()
    print_row(f"broker-killed, {topics:,} topics", f"{pause_s:.1f}", *itertools.repeat("-", len(CLIENTS) - 1))
    print("    CPU seconds:", *(f"{name} {s - before_s[name]:.1f}" for name, s in after_s.items()), file=sys.stderr)
    return True


def main() -> int:
    names = [*FAULTS, MANY_TOPICS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("faults", nargs="*", default=names, help=f"any of {', '.join(names)}; the default is all")
    parser.add_argument("--topics", type=int, default=1_000, help=f"the number of producers in {MANY_TOPICS}")
    asked = parser.parse_args()
    if unknown := set(asked.faults) - set(names):
        parser.error(f"there is no fault {min(unknown)}: choose from {', '.join(names)}")
    print_row("Fault", *CLIENTS)
    print("|---" * (1 + len(CLIENTS)) + "|")
    has_passed = True
    for fault in asked.faults:
        with tempfile.TemporaryDirectory(prefix="magnetar-pauses-") as folder:
            run = measure_many(asked.topics, Path(folder)) if fault == MANY_TOPICS else measure(fault, Path(folder))
            has_passed &= asyncio.run(run)
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main())
