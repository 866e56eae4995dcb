"""Measures programs that are written as the manual shows, beside the same programs with Kafka's and Pulsar's clients.

Each cluster keeps three fsynced copies, and each topic has eight partitions. A consumer reads a backlog that its own
kind of client has written, unless its name ends in `of_kafka` or `of_native`. The programs take turns, and each figure
is the median of the turns. `program_clients.py` has the programs. Run them with `make bench NAME=programs`.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack
from fnmatch import fnmatch
from pathlib import Path
from statistics import median

import program_clients
import psutil
import servers
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 8
PROGRAM_S_MAX = 300
JVM_WARM_UP_TURNS = 2
WRITERS = {"native": "native_send_asyncio", "kafka": "kafka_send", "pulsar": "pulsar_send"}
PULSAR_SETTINGS = {
    "allowAutoTopicCreationType": "partitioned",
    "defaultNumPartitions": PARTITIONS,
    "defaultRetentionTimeInMinutes": -1,
    "defaultRetentionSizeInMB": -1,
}
README = (
    *("native_send_blocking", "kafka_send", "native_send_single", "native_stream_receive", "kafka_stream"),
    *("native_queue_blocking", "pulsar_queue", "native_worker_threads", "pulsar_worker"),
)
GOALS = {
    "native_send_blocking": (0.6, "kafka_send"),
    "native_send_typed": (0.6, "kafka_send_typed"),
    "native_send_shared": (0.5, "native_send_blocking"),
    "native_send_asyncio": (0.8, "kafka_send"),
    "native_send_idempotent": (0.5, "native_send_asyncio"),
    "native_send_threads": (1.0, "pulsar_send_threads"),
    "native_send_single": (0.9, "pulsar_send_single"),
    "native_send_single_busy": (0.4, "pulsar_send_single_busy"),
    "native_send_scheduled": (1.0, "pulsar_send_scheduled"),
    "native_service_futures": (1.0, "pulsar_service_callbacks"),
    "native_service_threads": (1.0, "pulsar_service_threads"),
    "native_service_batches": (0.6, "kafka_service_batches"),
    "native_stream_unacknowledged": (0.4, "kafka_stream"),
    "native_stream_blocking": (0.5, "kafka_stream"),
    "native_stream_receive": (0.8, "native_stream_blocking"),
    "native_stream_typed": (0.5, "kafka_stream_typed"),
    "native_stream_asyncio": (0.7, "kafka_stream"),
    "native_stream_of_kafka": (0.7, "native_stream_asyncio"),
    "kafka_stream_of_native": (0.7, "kafka_stream"),
    "native_queue_blocking": (0.7, "pulsar_queue"),
    "native_queue_ordered": (0.7, "pulsar_queue_ordered"),
    "native_queue_timeout": (0.5, "native_queue_blocking"),
    "native_worker_threads": (1.5, "pulsar_worker"),
    "native_worker_asyncio": (1.0, "pulsar_worker"),
    "native_worker_busy": (0.9, "pulsar_worker_busy"),
} | {
    f"native_worker_{option}": (0.5, "native_worker_threads")
    for option in ("ordered", "timeout", "dead_letters", "filtered", "typed", "topics", "shared")
}
"""The goal of a program, as a share of another program's rate on the same cluster."""


def clients_of(program: str) -> tuple[str, str]:
    """Returns the client that the program uses, and the client that writes its backlog."""
    client = program.partition("_")[0]
    return client, program.partition("_of_")[2] or client


class Side:
    """A running cluster, with the backlogs that have been written to it."""

    def __init__(self, system: str, running: ExitStack, options: argparse.Namespace) -> None:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(dir=options.data_dir))).resolve()
        if system == "magnetar":
            cluster = running.enter_context(servers.Cluster(folder, brokers=1, kafka=True, pulsar=True))
            self.addresses = {"native": cluster.servers, "kafka": cluster.kafka_servers, "pulsar": cluster.pulsar_url}
        else:
            settings = PULSAR_SETTINGS if system == "pulsar" else {}
            server = getattr(servers, system)(folder, fsync=True, settings=settings)
            self.addresses = {system: running.enter_context(server)}
        self._pids = [process.pid for process in psutil.Process().children(recursive=True)]
        self._options = options
        self._backlogs: dict[tuple[str, int], str] = {}

    def measure(self, program: str) -> list[float]:
        """Returns messages per second, and the CPU time of the client and of the servers per message in µs."""
        if "_send" in program:
            topics = [self._new_topic()]
        else:
            topics = [self._backlog(clients_of(program)[1], number) for number in range(1 + ("_topics" in program))]
        if "_service" in program:
            topics.append(self._new_topic())
        return self._run(program, topics, self._options.seconds, self._options.messages)

    def _new_topic(self) -> str:
        topic = "t" + uuid.uuid4().hex
        if "kafka" in self.addresses:
            admin = AdminClient({"bootstrap.servers": self.addresses["kafka"], "log_level": 0})
            admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].result()
        return topic

    def _backlog(self, writer: str, number: int) -> str:
        if (writer, number) not in self._backlogs:
            topic = self._backlogs[writer, number] = self._new_topic()
            self._run(WRITERS[writer], [topic], PROGRAM_S_MAX, self._options.messages + 1)
        return self._backlogs[writer, number]

    def _run(self, program: str, topics: list[str], seconds: float, most: int) -> list[float]:
        run = {"addresses": self.addresses, "pids": self._pids, "topics": topics, "seconds": seconds, "most": most}
        command = [sys.executable, program_clients.__file__, program, json.dumps(run)]
        return json.loads(subprocess.check_output(command, timeout=PROGRAM_S_MAX).splitlines()[-1])


def print_table(system: str, turns: dict[str, list[list[float]]]) -> None:
    figures = {program: list(map(median, zip(*results, strict=True))) for program, results in turns.items()}
    print(f"\n| Program on {system} | Messages/s | Client's CPU, µs | Servers' CPU, µs | Goal |\n|---|---|---|---|---|")
    for program, (rate, client_us, servers_us) in figures.items():
        (goal, other), verdict = GOALS.get(program, (0, "")), ""
        if other in figures:
            share = rate / figures[other][0]
            verdict = f"{'met' if share >= goal else 'missed'}: {share:.2f} of {other}, goal {goal}"
        print(f"| {program} | {rate:,.0f} | {client_us:.1f} | {servers_us:.1f} | {verdict} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Programs: " + ", ".join(program_clients.PROGRAMS))
    parser.add_argument("names", nargs="*", default=["*"], help="programs, patterns such as '*_queue*', or 'readme'")
    parser.add_argument("--servers", nargs="+", choices=["magnetar", "kafka", "pulsar"], default=["magnetar"])
    parser.add_argument("--seconds", type=float, default=3.0, help="the longest time for which a program is measured")
    parser.add_argument("--messages", type=int, default=150_000, help="the most messages that a program handles")
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--data-dir", default=".")
    options = parser.parse_args()
    patterns = [pattern for name in options.names for pattern in (README if name == "readme" else [name])]
    chosen = [name for name in program_clients.PROGRAMS if any(fnmatch(name, pattern) for pattern in patterns)]
    if not chosen:
        parser.error("no program has such a name: see --help")
    for system in options.servers:
        with ExitStack() as running:
            side = Side(system, running, options)
            turns = {program: [] for program in chosen if side.addresses.keys() >= set(clients_of(program))}
            for _ in range(options.turns + (0 if system == "magnetar" else JVM_WARM_UP_TURNS)):
                for program, results in turns.items():
                    results.append(side.measure(program))
                    print(f"{program}: {results[-1][0]:,.0f} /s", file=sys.stderr)
        print_table(system, {program: results[-options.turns :] for program, results in turns.items()})


if __name__ == "__main__":
    main()
