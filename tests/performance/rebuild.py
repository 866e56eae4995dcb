"""Measures the bookies' copies of the metadata, with a real etcd and generated records.

For each number of segments, it prints how long a new bookie takes until its copy is complete and it can confirm
changes, and how long a rebuild into an empty etcd takes, over gRPC and without the wait for running servers. It then
prints etcd's CPU time while brokers close 200 segments a second, with 0, 3 and 30 followers.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).parents[1]))

from magnetar.bookie.metadata_copy.follower import CopyFollower, Surroundings
from magnetar.bookie.metadata_copy.rebuilding import Options, Sources, rebuild
from magnetar.bookie.metadata_copy.rocksdb import RocksCopyStore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.ledger.transport.copy_rpc import GrpcCopy
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.model.codec import encode_ledger
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Put
from magnetar.node.logs import configure_logging
from magnetar.node.server import serve
from magnetar.rpc.channel import open_channel
from magnetar.runtime.clock import wall_clock_us
from testing.etcd_programs import etcd_program
from testing.memory_copy_store import MemoryCopyStore
from testing.ports import free_ports
from testing.snapshots import ledger

KEYS = Keyspace("bench")
BOOKIES = ("k0", "k1", "k2")
CHANGES_PER_S = 200


@asynccontextmanager
async def etcd():
    """Yields the URL and the process id of a new etcd."""
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with TemporaryDirectory() as folder:
        command = [etcd_program(), f"--data-dir={folder}", f"--initial-cluster=default={peer}"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        process = await asyncio.create_subprocess_exec(*command, stderr=subprocess.DEVNULL)
        try:
            yield client.replace("http", "etcd"), process.pid
        finally:
            process.kill()
            await process.wait()


def segment(number):
    record = Put(KEYS.ledger(number), encode_ledger(ledger(number, list(BOOKIES))))
    return [record, *(Put(KEYS.index(name, number), b"") for name in BOOKIES)]


async def follow(stack, url, copy):
    """Starts a follower with a connection of its own, and returns it when its copy is complete."""

    async def touch():
        await store.txn([], [Put(KEYS.clock(), b"1")])

    store = await stack.enter_async_context(await EtcdMetadata.open(url))
    surroundings = Surroundings(wall_clock_us, lambda: 86_400, lambda: 1 << 40, lambda: False, touch)
    follower = CopyFollower(copy, store, KEYS, "k0", await join_cluster(store, KEYS), surroundings)
    task = asyncio.create_task(follower.run())
    stack.push_async_callback(asyncio.wait, [task])
    stack.callback(task.cancel)
    assert await follower.wait_for(1, 600)
    return follower


async def measure_rebuild(segments, folder):
    copy = RocksCopyStore(folder)
    async with etcd() as (url, _), await EtcdMetadata.open(url) as store, AsyncExitStack() as stack:
        await join_cluster(store, KEYS)
        for first in range(1, segments, 25):
            await store.txn([], [put for number in range(first, first + 25) for put in segment(number)])
        began = time.perf_counter()
        await follow(stack, url, copy)
        listed_s = time.perf_counter() - began
    server = await serve([CopyService("k0", copy).service()], "127.0.0.1:0")
    async with etcd() as (url, _), await EtcdMetadata.open(url) as store:
        async with open_channel(f"127.0.0.1:{server.port}") as channel:
            sources, began = Sources(["k0"], lambda _: GrpcCopy(channel), lambda _: ""), time.perf_counter()
            rebuilt = await rebuild(store, sources, Options(has_servers=False), now_us=wall_clock_us())
            rebuilt_s = time.perf_counter() - began
        assert await store.get(KEYS.ledger(segments)) is not None
    await server.stop(0)
    await copy.close()
    size_mb = sum(path.stat().st_size for path in folder.rglob("*")) / 1e6
    print(
        f"{segments:,} segments, {rebuilt.backup.records:,} records: a new bookie's copy takes {listed_s:.1f} s and "
        f"{size_mb:.1f} MB, a rebuild {rebuilt_s:.1f} s",
        flush=True,
    )


def cpu_s(pid):
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13])) / os.sysconf(
        "SC_CLK_TCK"
    )


async def measure_load(followers, seconds):
    async with etcd() as (url, pid), await EtcdMetadata.open(url) as store, AsyncExitStack() as stack:
        await join_cluster(store, KEYS)
        running = [await follow(stack, url, MemoryCopyStore()) for _ in range(followers)]
        before_s, began = cpu_s(pid), time.perf_counter()
        for number in range(1, (count := seconds * CHANGES_PER_S) + 1):
            revision = (await store.txn([], segment(number))).revision
            await asyncio.sleep(began + number / CHANGES_PER_S - time.perf_counter())
        assert all([await follower.wait_for(revision, 60) >= revision for follower in running])
        print(
            f"{followers} followers: etcd uses {1000 * (cpu_s(pid) - before_s) / count:.2f} ms of CPU time per change"
        )


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("segments", type=int, nargs="*", default=[10_000, 100_000], help="multiples of 25")
    parser.add_argument("--seconds", type=int, default=5, help="how long each load runs")
    arguments = parser.parse_args()
    configure_logging("error")
    for segments in arguments.segments:
        with TemporaryDirectory() as folder:
            await measure_rebuild(segments, Path(folder))
    for followers in (0, 3, 30):
        await measure_load(followers, arguments.seconds)


if __name__ == "__main__":
    asyncio.run(main())
