"""Compares Magnetar with Kafka under an everyday load: `make bench-steady`.

One producer sends 1 KiB messages with keys to 16 partitions at a fixed rate, and one consumer reads them. Latency runs
from a message's due time to its arrival at the consumer. CPU time and memory are those of all servers of a cluster.

The clusters are started and warmed up once, and then take turns. A figure is the median of its turns. Magnetar always
fsyncs, whereas Kafka has its default settings and does not.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import clients
import fetching
import psutil
import servers
import steady_clients

CLIENTS = {"idempotent": "confluent-kafka, idempotent", "confluent-kafka": "confluent-kafka", "python": "Python client"}
CLUSTERS = {"one-broker": "Magnetar, 1 broker", "three-brokers": "Magnetar, 3 brokers", "kafka": "Kafka, 3 brokers"}
ROWS = ("idempotent:200", "idempotent:2000", "confluent-kafka:2000", "python:200", "python:2000")
FORMATS = {"p50": ".1f", "p99": ".1f", "cores": ".2f", "memory": ",.0f"}
WARM_UP_PER_S = 2000
CONNECT_S = 1.0
"""The length of the uncounted turn in which a row's clients connect and its partitions get their first messages."""


@dataclass(frozen=True, slots=True)
class Side:
    """A running cluster. `native_servers` is empty for Kafka."""

    name: str
    kafka_servers: str
    native_servers: str
    processes: Sequence[psutil.Process]

    def cpu_s(self) -> float:
        return sum(times.user + times.system for times in (process.cpu_times() for process in self.processes))


@dataclass(frozen=True, slots=True)
class Load:
    """A producer and a consumer that are connected to a cluster."""

    side: Side
    clients: Sequence[subprocess.Popen[str]]

    def turn(self, per_s: int, seconds: float) -> dict[str, float]:
        figures, cpu_before_s, begin_s = {}, self.side.cpu_s(), time.monotonic()
        for client in self.clients:
            print(max(1, round(per_s * seconds)), per_s, file=client.stdin, flush=True)
        for client in self.clients:
            figures |= json.loads(client.stdout.readline() or sys.exit(f"a client of {self.side.name} failed"))
        figures["cores"] = (self.side.cpu_s() - cpu_before_s) / (time.monotonic() - begin_s)
        figures["memory"] = sum(process.memory_info().rss for process in self.side.processes) / 1e6
        return figures


@contextmanager
def started(name: str, data_dir: Path, *, kafka_fsync: bool) -> Iterator[Side]:
    others = set(psutil.Process().children())
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="magnetar-steady-", dir=data_dir)))
        if name == "kafka":
            addresses = stack.enter_context(servers.kafka(folder, fsync=kafka_fsync)), ""
        else:
            cluster = stack.enter_context(servers.Cluster(folder, brokers=1 if name == "one-broker" else 3, kafka=True))
            addresses = cluster.kafka_servers, cluster.servers
        yield Side(name, *addresses, list(set(psutil.Process().children()) - others))


@contextmanager
def connected(side: Side, client: str, topic: str) -> Iterator[Load]:
    """Creates the topic and starts its clients."""
    job = clients.Job(side.kafka_servers, topic, steady_clients.PARTITIONS, size=0, seconds=0, count=0)
    asyncio.run(clients.prepare(clients.Confluent(), job))
    address = side.native_servers if client == "python" else side.kafka_servers
    with ExitStack() as stack:
        processes = []
        for role in ("produce", "consume"):
            command = [sys.executable, steady_clients.__file__, role, client, address, topic]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        load = Load(side, processes)
        load.turn(WARM_UP_PER_S, CONNECT_S)
        yield load


def print_rows(loads: Sequence[Load], client: str, per_s: int, turns: int, seconds: float) -> None:
    results: dict[str, list[dict[str, float]]] = {load.side.name: [] for load in loads}
    for number in range(turns):
        for load in reversed(loads) if number % 2 else loads:
            results[load.side.name].append(load.turn(per_s, seconds))
    for name, found in results.items():
        figures = " | ".join(format(median(turn[figure] for turn in found), form) for figure, form in FORMATS.items())
        print(f"| {CLIENTS[client]} | {per_s:,} | {CLUSTERS[name]} | {figures} |", flush=True)


def compare(asked: argparse.Namespace) -> None:
    with ExitStack() as running:
        sides = [
            running.enter_context(started(name, asked.data_dir.resolve(), kafka_fsync=asked.kafka_fsync))
            for name in dict.fromkeys(asked.clusters)
        ]
        for side in sides:
            with connected(side, "idempotent", "warm-up") as load:
                load.turn(WARM_UP_PER_S, asked.kafka_warm_up if side.name == "kafka" else asked.warm_up)
        print("| Client | Messages/s | Cluster | p50, ms | p99, ms | Cores | Memory, MB |\n" + "|---" * 7 + "|")
        for client in dict.fromkeys(client for client, _ in asked.rows):
            usable = [side for side in sides if client != "python" or side.native_servers]
            with ExitStack() as stack:
                loads = [stack.enter_context(connected(side, client, client)) for side in usable]
                for per_s in (per_s for name, per_s in asked.rows if name == client):
                    print_rows(loads, client, per_s, asked.turns, asked.seconds)


def row(text: str) -> tuple[str, int]:
    client, _, rate = text.partition(":")
    if client not in CLIENTS or not rate.isdecimal() or not int(rate):
        raise argparse.ArgumentTypeError(f"a row is a client and its messages per second, such as {', '.join(ROWS)}")
    return client, int(rate)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", type=row, default=list(map(row, ROWS)), help=f"default: {' '.join(ROWS)}")
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS), help="default: all")
    parser.add_argument("--turns", type=int, default=3, help="the number of turns for each row and cluster")
    parser.add_argument("--seconds", type=float, default=10.0, help="the length of a turn")
    parser.add_argument("--warm-up", type=float, default=50.0, help="the seconds of uncounted load for Magnetar")
    parser.add_argument("--kafka-warm-up", type=float, default=50.0, help="the same for Kafka, whose JVM needs them")
    parser.add_argument("--kafka-fsync", action="store_true", help="make Kafka fsync before it confirms a message")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="a directory on the disk to measure")
    asked = parser.parse_args()
    if asked.turns < 1 or asked.seconds <= 0:
        parser.error("--turns and --seconds must be positive")
    try:
        compare(asked)
    except (fetching.NotFetched, servers.NotStarted) as error:
        sys.exit(f"cannot start Kafka: {error}")


if __name__ == "__main__":
    main()
