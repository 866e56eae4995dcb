"""Measures the peak memory of saturated servers, and fails if one exceeds what the sizing page gives it.

The peak is that of a process's own pages, because the kernel can drop mapped files before it kills a process.
"""

import argparse
import asyncio
import logging
import os
import re
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import MAGNETAR, Cluster

from magnetar.client import LATEST, connect
from magnetar.node.memory_limit import needed_bytes
from magnetar.node.settings import MIB, BookieSettings, BrokerSettings

SLOW_LOG = [sys.executable, str(Path(__file__).with_name("slow_bookie.py"))]
SLOW_FLUSHES = """
from magnetar.bookie.storage import options
from magnetar.cli.main import main
options.FLUSH_BYTES_PER_S_MAX = 4 << 20
main()
"""
DISKS = {
    "fast": [[MAGNETAR]] * 3,
    "slow": [[*SLOW_LOG, "10e6"]] * 3,
    "one-slow": [[MAGNETAR], [MAGNETAR], [*SLOW_LOG, "2e6"]],
    "slow-flushes": [[sys.executable, "-c", SLOW_FLUSHES]] * 3,
}
"""The programs of the three bookies."""
PAYLOADS = [os.urandom(1000) for _ in range(2000)]


class SlowCluster(Cluster):
    bookie_programs = DISKS["fast"]

    def _command(self, name):
        command = super()._command(name)
        return [*self.bookie_programs[self.bookies.index(name)], *command[1:]] if name in self.bookies else command


def own_bytes(pid):
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10


async def publish(client, topic, until):
    async with client.producer(topic) as producer:
        while time.monotonic() < until:
            await producer.send_many(PAYLOADS)


async def replay(client, topic):
    async with client.reader(topic, stop=LATEST) as reader:
        async for _ in reader.batches():
            pass


async def saturate(cluster, producers, seconds):
    """Each producer has a connection and a topic of its own. All topics are then read at once."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(cluster.servers, timeout=300)) for _ in range(producers)]
        until = time.monotonic() + seconds
        await asyncio.gather(*(publish(client, f"t{n}", until) for n, client in enumerate(clients)))
        await asyncio.gather(*(replay(client, f"t{n}") for n, client in enumerate(clients)))


async def peaks(cluster, producers, seconds):
    work, broker, bookie = asyncio.create_task(saturate(cluster, producers, seconds)), 0, 0
    while not work.done():
        broker = max(broker, own_bytes(cluster.pid("broker0")))
        bookie = max(bookie, *(own_bytes(cluster.pid(name)) for name in cluster.bookies))
        await asyncio.sleep(0.02)
    await work
    return broker, bookie


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--producers", type=int, nargs="+", default=[16, 64])
    parser.add_argument("--disks", choices=DISKS, nargs="+", default=list(DISKS))
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--data-dir", default=".")
    logging.disable(logging.WARNING)  # The clients are saturated too.
    arguments, is_exceeded = parser.parse_args(), False
    for disks in arguments.disks:
        for producers in arguments.producers:
            with tempfile.TemporaryDirectory(dir=arguments.data_dir) as folder:
                cluster = SlowCluster(
                    Path(folder).resolve(), brokers=1, settings={role: {"lease_s": 30} for role in ("broker", "bookie")}
                )
                cluster.bookie_programs = DISKS[disks]
                with cluster:
                    found = asyncio.run(peaks(cluster, producers, arguments.seconds))
            limits = [needed_bytes(kind.model_construct(), producers) for kind in (BrokerSettings, BookieSettings)]
            broker, bookie = (f"{peak // MIB} of {limit // MIB} MiB" for peak, limit in zip(found, limits, strict=True))
            print(f"{disks:12} {producers:3} producers: broker {broker}, bookie {bookie}", flush=True)
            is_exceeded |= any(peak > limit for peak, limit in zip(found, limits, strict=True))
    return is_exceeded


if __name__ == "__main__":
    sys.exit(main())
