"""Compares Magnetar with Kafka, Pulsar and NATS on equal terms: `make bench-peers`.

Both clusters run at the same time, with three fsynced copies and their default caches. Each workload alternates between
them in short rounds, and the first rounds only warm the servers up. Each backlog is read once, and both sides read the
same number of messages. The peers are downloaded into MAGNETAR_PEERS_CACHE (by default ~/.cache/magnetar-peers).
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import fetching
import servers
import start_up

CLIENTS = Path(__file__).parent / "clients.py"
CLIENT_S_MAX = 180.0
KAFKA_TOOLS = ("org.apache.kafka:kafka-tools:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
JAVA_BYTES_PER_S = 25_000_000
"""Kafka's tool sends a number of records instead of running for a time. This rate converts seconds into records."""


class Failed(Exception):
    """A client failed. The message is one line."""


@dataclass(frozen=True, slots=True)
class Load:
    title: str
    workload: str
    topic: str
    size: int
    partitions: int = 1

    def topic_of(self, round_number: int) -> str:
        """Each round has its own topic, so that no backlog is read twice. The topic with many partitions is reused."""
        return self.topic if self.partitions > 1 else f"{self.topic}-{round_number}"


PUBLISH_SMALL = Load("Publish 100 B", "publish", "small", 100)
PUBLISH_LARGE = Load("Publish 1 KiB", "publish", "large", 1024)
PUBLISH_WIDE = Load("Publish 100 B with keys to 64 partitions", "publish", "wide", 100, 64)
ONE_AT_A_TIME = Load("Publish 1 KiB, one at a time (p50)", "latency", "one", 1024)
JAVA_SMALL = Load("`kafka-producer-perf-test`, 100 B", "java", "java-small", 100)
JAVA_LARGE = Load("`kafka-producer-perf-test`, 1 KiB", "java", "java-large", 1024)
READ_SMALL = Load("Read a backlog of 100 B messages", "consume", "small", 100)
READ_LARGE = Load("Read a backlog of 1 KiB messages", "consume", "large", 1024)
QUEUE = Load("Read 100 B messages as a queue", "queue", "small", 100)
START_UP = Load("Start a standalone server and publish a message", "start", "", 0)
WARM_UP = Load("Warm up", "publish", "warm-up", 100)
"""Runs first and is not reported. Two rounds of the first workload are too short for a JVM to compile its hot code."""
WRITES, READS = (PUBLISH_SMALL, PUBLISH_LARGE, ONE_AT_A_TIME), (READ_SMALL, READ_LARGE)


@dataclass(frozen=True, slots=True)
class Peer:
    name: str
    client: str
    cluster: Callable[..., AbstractContextManager[str]]
    loads: tuple[Load, ...]
    listener: Callable[..., AbstractContextManager[str]] | None = None
    """Starts Magnetar for the peer's client. Without it, each side uses its own client."""

    @property
    def label(self) -> str:
        return self.client if self.listener else f"native-{self.name.lower()}"


KAFKA_LOADS = (*WRITES, PUBLISH_WIDE, JAVA_SMALL, JAVA_LARGE, *READS)
PEERS = (
    Peer("Kafka", "confluent-kafka", servers.kafka, KAFKA_LOADS, servers.magnetar),
    Peer("Kafka", "aiokafka", servers.kafka, (*WRITES, *READS), servers.magnetar),
    Peer("Pulsar", "pulsar-client", servers.pulsar, (*WRITES, *READS, QUEUE), servers.magnetar_for_pulsar),
    Peer("Pulsar", "pulsar-client", servers.pulsar, (*WRITES, *READS, QUEUE)),
    Peer("NATS", "nats-py", servers.nats, (*WRITES, *READS, QUEUE)),
)


@dataclass(frozen=True, slots=True)
class Rounds:
    warm_up: int
    measured: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Side:
    """A running cluster, and the client that is used with it."""

    python: str
    client: str
    servers: str

    def prepare(self, topic: str, load: Load) -> None:
        self._call("prepare", topic=topic, partitions=load.partitions)

    def run(self, topic: str, load: Load, seconds: float, count: int) -> dict[str, float]:
        """Runs one round, and returns the number of `messages` and their `rate` per second."""
        if load.workload == "java":
            return self._producer_perf_test(topic, load.size, int(seconds * JAVA_BYTES_PER_S / load.size))
        options = {"partitions": load.partitions, "size": load.size, "seconds": seconds, "count": count}
        return json.loads(self._call(load.workload, topic=topic, **options))

    def _call(self, workload: str, **options: object) -> str:
        arguments = [f"--{name}={value}" for name, value in options.items()]
        return output_of([self.python, str(CLIENTS), self.client, workload, f"--servers={self.servers}", *arguments])

    def _producer_perf_test(self, topic: str, size: int, count: int) -> dict[str, float]:
        output = output_of([
            "java", servers.HEAP, "-cp", f"{fetching.jars(*KAFKA_TOOLS)}/*",
            "org.apache.kafka.tools.ProducerPerformance", "--bootstrap-server", self.servers, "--topic", topic,
            "--num-records", str(count), "--record-size", str(size), "--throughput", "-1",
            "--command-property", "acks=all", f"batch.size={256 << 10}",
        ])  # fmt: skip
        summary = re.search(rf"^{count} records sent, ([\d.]+) records/sec.*99th", output, re.MULTILINE)
        if summary is None:
            raise Failed(f"kafka-producer-perf-test did not send all {count} records")
        return {"messages": count, "rate": float(summary[1])}


def output_of(command: list[str]) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_S_MAX)
    except subprocess.TimeoutExpired:
        raise Failed(f"the client did not finish within {CLIENT_S_MAX:g} s") from None
    if done.returncode:
        raise Failed(" ".join(done.stderr.strip().splitlines()[-1:]))
    return done.stdout


def measure(sides: Sequence[Side], loads: Sequence[Load], rounds: Rounds) -> Iterator[tuple[Load, list[list[float]]]]:
    """Yields each load with the rates of its measured rounds, as one list per side."""
    stored: dict[str, int] = {}
    for load in loads:
        rates: dict[Side, list[float]] = {side: [] for side in sides}
        for number in range(rounds.warm_up + rounds.measured):
            topic, counts = load.topic_of(number), []
            # The order alternates, because a server may still be flushing while the other side is measured.
            for side in sides if number % 2 else reversed(sides):
                if topic not in stored:
                    side.prepare(topic, load)
                result = side.run(topic, load, rounds.seconds, stored.get(topic, 0))
                rates[side].append(result["rate"])
                counts.append(int(result["messages"]))
            stored.setdefault(topic, min(counts))
        yield load, [rates[side][rounds.warm_up :] for side in sides]


def figure(load: Load, rate: float) -> str:
    if load is START_UP:
        return f"{1 / rate:.1f} s"
    return f"{1e3 / rate:.1f} ms" if load.workload == "latency" else f"{float(f'{rate:.3g}'):,.0f} /s"


def row(load: Load, ours: list[float], theirs: list[float]) -> str:
    ratios = [own / other for own, other in zip(ours, theirs, strict=True)]
    own, other = figure(load, median(ours)), figure(load, median(theirs))
    return f"| {load.title} | {own} | {other} | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |"


def compare(peer: Peer, folder: Path, rounds: Rounds, peer_fsync: bool) -> None:
    """Prints the table of one peer."""
    python, magnetar = str(fetching.python()), peer.listener or partial(servers.magnetar, kafka=False)
    for name in ("peer", "magnetar"):
        (folder / name).mkdir()
    with (
        peer.cluster(folder / "peer", fsync=peer_fsync) as theirs,
        magnetar(folder / "magnetar", fsync=True) as ours,
    ):
        own = Side(python, peer.client, ours) if peer.listener else Side(sys.executable, "magnetar", ours)
        print(f"\n| Workload | Magnetar, {own.client} | {peer.name}, {peer.client} | Relative speed (range) |")
        print("|---|---|---|---|", flush=True)
        for load, rates in measure([own, Side(python, peer.client, theirs)], (WARM_UP, *peer.loads), rounds):
            if load is not WARM_UP:
                print(row(load, *rates), flush=True)
    if peer.listener is servers.magnetar_for_pulsar:
        print(row(START_UP, *start_up.measure(folder, rounds.measured)), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="run only the comparisons whose name contains this text")
    parser.add_argument("--seconds", type=float, default=3.0, help="the length of a round")
    parser.add_argument("--warm-up", type=int, default=2, help="the number of rounds that are not counted")
    parser.add_argument("--rounds", type=int, default=3, help="the number of measured rounds")
    parser.add_argument("--no-peer-fsync", action="store_true", help="let the peers confirm without an fsync")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="a directory on the disk to measure")
    arguments = parser.parse_args()
    rounds, status = Rounds(arguments.warm_up, arguments.rounds, arguments.seconds), 0
    peers = [peer for peer in PEERS if arguments.only in peer.label]
    if not peers:
        parser.error(f"--only must match one of {', '.join(peer.label for peer in PEERS)}")
    for peer in peers:
        with tempfile.TemporaryDirectory(prefix="magnetar-peers-", dir=arguments.data_dir.resolve()) as folder:
            try:
                compare(peer, Path(folder), rounds, not arguments.no_peer_fsync)
            except (Failed, fetching.NotFetched, servers.NotStarted, subprocess.SubprocessError, OSError) as error:
                print(f"cannot compare with {peer.name} and {peer.client}: {error}", file=sys.stderr)
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
