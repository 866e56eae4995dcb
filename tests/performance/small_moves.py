"""What a move of a small segment costs as the number of bookies grows.

    python tests/performance/small_moves.py [--bookies 6 30] [--segments 1500] [--metadata etcd]

Half of the bookies store the segments, the other half joins, and one plan evens them out. The program prints the plan's
estimate, the time and the metadata revisions that the moves took, the slowest `status`, and the CPU time per move
without that of the idle cluster.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import METADATA, Cluster, Process

from magnetar.client import EARLIEST, connect

SEGMENT_BYTES = 64 << 10
TOPICS = 100
ROLL_S = 0.5
"""A segment keeps growing until its successor is ready."""
IDLE_S = 4.0
MOVED_S = 300.0
THROTTLE = 50_000_000


async def fill(servers: str, segments: int) -> None:
    async def one(topic: str) -> None:
        await client.admin.topics.create(topic)
        await client.admin.subscriptions.create(topic, "keep", start=EARLIEST)
        async with client.producer(topic) as producer:
            for _ in range(segments // TOPICS):
                await producer.send(os.urandom(SEGMENT_BYTES))
                await asyncio.sleep(ROLL_S)

    async with connect(servers, timeout=120) as client:
        await client.admin.rebalance.auto(enabled=False)
        await asyncio.gather(*(one(f"topic{number}") for number in range(TOPICS)))


def cpu_s(cluster: Cluster) -> dict[str, float]:
    found = {}
    for name, process in cluster.processes.items():
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        found[name] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return found


def measure(cluster: Cluster) -> str:
    with cluster.connect() as client:
        plan = client.admin.rebalance.plan()
        idle = cpu_s(cluster)
        time.sleep(IDLE_S)
        before, began, status_s = cpu_s(cluster), time.monotonic(), 0.0
        operation = client.admin.rebalance.apply(plan, throttle=THROTTLE)
        while operation.ended is None and time.monotonic() < began + MOVED_S:
            time.sleep(0.5)
            asked = time.monotonic()
            operation = client.admin.rebalance.status(operation.operation)
            status_s = max(status_s, time.monotonic() - asked)
        took_s, after = time.monotonic() - began, cpu_s(cluster)
        revisions = client.admin.rebalance.plan().revision - plan.revision
    used_ms = {
        name: 1000 * (after[name] - before[name] - (before[name] - idle[name]) * took_s / IDLE_S) / operation.moves_done
        for name in after
    }
    return (
        f"{len(cluster.bookies)} bookies: {operation.moves_done:,} moves in {took_s:.1f} s and {revisions:,} "
        f"revisions, estimated {plan.seconds_at(THROTTLE):.1f} s, slowest status {status_s:.2f} s; CPU time per move: "
        f"all bookies {sum(used_ms[name] for name in cluster.bookies):.1f} ms, "
        f"metadata store {used_ms[METADATA]:.1f} ms"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bookies", type=int, nargs="+", default=[6, 30])
    parser.add_argument("--segments", type=int, default=1500)
    parser.add_argument("--metadata", choices=["etcd", "server"], default="etcd")
    asked = parser.parse_args()
    settings = {"broker": {"segment_bytes": SEGMENT_BYTES, "merge_segments": False}, "bookie": {"lease_s": 30}}
    Process.forks = True
    for count in asked.bookies:
        with tempfile.TemporaryDirectory() as name:
            cluster = Cluster(Path(name), metadata=asked.metadata, bookies=count, brokers=1, settings=settings)
            try:
                for names in ([METADATA], cluster.bookies[: count // 2], cluster.brokers):
                    cluster.restart(*names)
                asyncio.run(fill(cluster.servers, asked.segments))
                cluster.restart(*cluster.bookies[count // 2 :])
                time.sleep(IDLE_S)
                print(measure(cluster), flush=True)
            finally:
                cluster.close()


if __name__ == "__main__":
    main()
