"""Measures how publish throughput grows with the number of bookies: `make bench-scaling`.

One machine has one disk, so each bookie runs with a limit that stands for a slow disk of its own: a commit takes at
least as long as its entries need at `--disk-rate`. The entries are still written to RocksDB and fsynced. A message is
confirmed only when all three copies are stored, so a bookie that falls behind cannot raise the result.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import Cluster

from magnetar.cli.framework.quantities import parse_rate
from magnetar.client import Client, connect

COPIES = 3
TOPICS = 96
BATCH = [os.urandom(1024) for _ in range(16)]
WARM_UP_S = 10.0
SLOW_BOOKIE = Path(__file__).with_name("slow_bookie.py")


async def throughput(servers: str, seconds: float) -> float:
    """Returns the confirmed bytes per second. Each topic has one batch in flight."""
    confirmed, running, started = 0, True, asyncio.Barrier(TOPICS + 1)

    async def publish(client: Client, topic: str) -> None:
        nonlocal confirmed
        await client.admin.topics.create(topic, shards=1)
        async with client.producer(topic) as producer:
            await producer.send(b"first")
            await started.wait()
            while running:
                await producer.send_many(BATCH)
                confirmed += sum(map(len, BATCH))

    async with connect(servers, timeout=60) as client, asyncio.TaskGroup() as group:
        for number in range(TOPICS):
            group.create_task(publish(client, f"topic-{number}"))
        await started.wait()
        await asyncio.sleep(WARM_UP_S)
        before, start = confirmed, time.perf_counter()
        await asyncio.sleep(seconds)
        running = False
        return (confirmed - before) / (time.perf_counter() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--disk-rate", type=parse_rate, default="3MB/s", help="the limit of each bookie")
    parser.add_argument("--bookies", type=int, nargs="+", default=[3, 6, 9])
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--data-dir", type=Path, default=Path())
    arguments = parser.parse_args()
    programs = {"bookie": [sys.executable, str(SLOW_BOOKIE), str(arguments.disk_rate)]}
    settings = {"broker": {"ack_quorum": COPIES}}
    print(f"| Bookies | Published | Relative to {arguments.bookies[0]} bookies | Use of the disks |\n|---|---|---|---|")
    rates = []
    for bookies in arguments.bookies:
        with (
            tempfile.TemporaryDirectory(prefix="magnetar-scaling-", dir=arguments.data_dir.resolve()) as folder,
            Cluster(Path(folder), bookies=bookies, brokers=1, settings=settings, programs=programs) as cluster,
        ):
            rates.append(rate := asyncio.run(throughput(cluster.servers, arguments.seconds)))
        used = 100 * rate * COPIES / (bookies * arguments.disk_rate)
        print(f"| {bookies} | {rate / 1e6:.1f} MB/s | {rate / rates[0]:.2f} | {used:.0f} % |", flush=True)


if __name__ == "__main__":
    main()
