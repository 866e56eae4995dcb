"""Magnetar beside others from Python, in one run: `make bench-peers`.

    python tests/performance/peers/run.py [--only WORDS] [--seconds N] [--data-dir DIR]

Three copies of everything on this machine, one client process. Each peer runs twice: synced to the disk before the
answer, and with its own defaults; Magnetar always syncs. The ratios say how many times as fast as the peer Magnetar is,
for a latency how many times as long the peer takes. Messages are sent one by one at both (send_nowait here), since
that is what the peers have; send_many is measured beside it. Kafka's clients also run at Magnetar's port for them.
What a peer needs is fetched into MAGNETAR_PEERS_CACHE, by default ~/.cache/magnetar-peers; for a peer that cannot be
fetched, or does not start, one line says so.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import fetching
import servers

CLIENTS = Path(__file__).parent / "clients.py"
CLIENT_S_MAX = 180.0
COLUMNS = (
    "publish 100 B /s", "consume 100 B /s", "queue 100 B /s", "publish 1 KiB /s", "consume 1 KiB /s",
    "latency p50 ms", "latency p99 ms",
)  # fmt: skip
LATENCIES = 5
"""The first of the columns in which less is better."""
NOT_MEASURED = {"messages": math.nan, "elapsed_s": 1.0}

Row = list[float]


@dataclass(frozen=True, slots=True)
class Peer:
    """A client, and the cluster for it.

    default   what its defaults do about syncing
    by_kafka  it can be a client of Magnetar
    seeks     its load can consume the large messages alone, which follow the small ones
    """

    client: str
    cluster: Callable[..., AbstractContextManager[str]]
    default: str
    default_syncs: bool = False
    queues: bool = True
    by_kafka: bool = False
    seeks: bool = False


PEERS = (
    Peer("nats-py", servers.nats, "synced every 2 minutes"),
    Peer("confluent-kafka", servers.kafka, "never synced", queues=False, by_kafka=True, seeks=True),
    Peer("aiokafka", servers.kafka, "never synced", queues=False, by_kafka=True),
    Peer("pulsar-client", servers.pulsar, "synced, as its bookkeeper.conf has it", default_syncs=True),
)

KAFKA_PORTS = {
    "at magnetar's Kafka port": servers.magnetar,
    "at magnetar's Kafka port with a cache of 1 GiB": partial(servers.magnetar, cache_bytes=1 << 30),
}
"""Kafka serves these loads from the page cache. A broker reads from bookies what its own cache does not have."""


class Failed(Exception):
    """A workload that did not end well; the message is one line."""


def peer_row(peer: Peer, folder: Path, fsync: bool, seconds: float, python: str = "") -> Row:
    """`python` has the peer's client; by default it is fetched."""
    with peer.cluster(folder, fsync=fsync) as addresses:

        def figures(workload: str, size: int = 0, last: float = 0) -> dict[str, float]:
            command = [python or str(fetching.python()), str(CLIENTS), peer.client, workload, "--servers", addresses]
            return ran([*command, "--size", str(size), "--seconds", str(seconds), "--last", str(last)])

        figures("prepare")
        figures("publish", 100)  # Java is slow until it has compiled what is busy.
        small, consumed = figures("publish", 100), figures("consume")
        queued = figures("queue") if peer.queues else NOT_MEASURED
        large = figures("publish", 1024)
        read = figures("consume", last=large["messages"]) if peer.seeks else NOT_MEASURED
        one = figures("latency", 1024)
    rates = (each["messages"] / each["elapsed_s"] for each in (small, consumed, queued, large, read))
    return [*rates, one["p50_ms"], one["p99_ms"]]


def magnetar_row(folder: Path, mode: str, seconds: float) -> Row:
    def figures(*arguments: str) -> dict[str, float]:
        command = [sys.executable, "-m", "magnetar.cli.main", "bench", *arguments, "--seconds", str(seconds)]
        result = ran([*command, "--local", "3,1", "--data-dir", str(folder), "--output", "json"])
        return {**result, **result["latency_ms"]}  # type: ignore[dict-item]

    small, large = (figures("publish", "--mode", mode, "--size", size) for size in ("100", "1024"))
    form = "batches" if mode == "many" else "messages"
    consumed, queued = (figures(verb, "--size", "100", "--form", form) for verb in ("consume", "queue"))
    read, one = figures("consume", "--size", "1024", "--form", form), figures("latency", "--size", "1024")
    return [*(each["msgs_per_s"] for each in (small, consumed, queued, large, read)), one["p50"], one["p99"]]


def ran(command: list[str]) -> dict[str, float]:
    """The JSON that it prints. Raises Failed."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_S_MAX)
    except subprocess.TimeoutExpired:
        raise Failed(f"did not end within {CLIENT_S_MAX:g} s") from None
    if done.returncode:
        raise Failed(" ".join(done.stderr.strip().splitlines()[-1:]))
    found: dict[str, float] = json.loads(done.stdout or "{}")
    if found and not found["messages"]:
        raise Failed(f"{command[2]} {command[3]} moved no message")
    return found


def ratios(own: Row, theirs: Row) -> str:
    shown = [theirs[at] / own[at] if at >= LATENCIES else own[at] / theirs[at] for at in range(len(COLUMNS))]
    return " | ".join("" if math.isnan(ratio) else f"{ratio:.1f}x" for ratio in shown)


def figures_of(row: Row) -> str:
    return " | ".join(
        "none" if math.isnan(figure) else f"{figure:,.0f}" if at < LATENCIES else f"{figure:.1f}"
        for at, figure in enumerate(row)
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="peers whose name has these words")
    parser.add_argument("--seconds", type=float, default=5.0, help="of each workload")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked = parser.parse_args()
    print(f"| | {' | '.join(COLUMNS)} |\n|---|{'---|' * len(COLUMNS)}", flush=True)
    with tempfile.TemporaryDirectory(prefix="magnetar-peers-", dir=asked.data_dir.resolve()) as folder:
        try:
            own = magnetar_row(Path(folder), "nowait", asked.seconds)
            print(f"| magnetar, synced, send_nowait and messages | {figures_of(own)} |", flush=True)
            many = magnetar_row(Path(folder), "many", asked.seconds)
            print(f"| magnetar, synced, send_many and batches() | {figures_of(many)} |", flush=True)
        except Failed as failed:
            print(f"magnetar itself could not be measured: {failed}", file=sys.stderr)
            return 1
        for peer in PEERS:
            if asked.only in peer.client:
                compare(peer, own, Path(folder), asked.seconds)
    return 0


def compare(peer: Peer, own: Row, folder: Path, seconds: float) -> None:
    """Prints the rows of a peer, and how Magnetar compares."""
    at_magnetar = {
        name: measured(replace(peer, cluster=cluster), f"{name}, synced", folder, True, seconds)
        for name, cluster in (KAFKA_PORTS.items() if peer.by_kafka else ())
    }
    for fsync, name in ((True, "synced"), (peer.default_syncs, f"defaults: {peer.default}")):
        theirs = measured(peer, name, folder, fsync, seconds)
        if theirs is not None:
            print(f"| magnetar by that | {ratios(own, theirs)} |", flush=True)
            for port, row in at_magnetar.items():
                if row is not None:
                    print(f"| {peer.client} {port} by that | {ratios(row, theirs)} |", flush=True)


def measured(peer: Peer, name: str, folder: Path, fsync: bool, seconds: float) -> Row | None:
    """Prints a row, or why there is none."""
    home = Path(tempfile.mkdtemp(dir=folder))
    try:
        row = peer_row(peer, home, fsync, seconds)
    except (Failed, fetching.NotFetched, servers.NotStarted, subprocess.SubprocessError, OSError) as failed:
        print(f"| {peer.client}, {name}: {' '.join(str(failed).split())} |", flush=True)
        return None
    print(f"| {peer.client}, {name} | {figures_of(row)} |", flush=True)
    return row


if __name__ == "__main__":
    sys.exit(main())
