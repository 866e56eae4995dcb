"""Measures a store with as many files, ledgers and index records as 4 TB of small entries have.

The store is built from tiny entries, which takes about ten minutes and 2 GB. It has the most extents that a store
keeps, each with a table and a blob file, 62,500 ledgers, and 29 million runs. That is one run for each of 100 open
ledgers in each of 290,000 generations.
"""

import argparse
import asyncio
import os
import shutil
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

import psutil
from filling import Load, crash_image

from magnetar.bookie.storage import options
from magnetar.bookie.storage.entry_store import GroupWrites, LedgerMark, RewriteGoal
from magnetar.bookie.storage.generations.extents import EXTENTS_MAX
from magnetar.bookie.storage.rocksdb import RocksEntryStore

LEDGERS, OPEN_LEDGERS = 62_500, 1_770
MARK = LedgerMark(b"token", 1, stored=True)
MEMORY_BYTES = 128 << 20


async def build(folder, generations):
    with patch.object(options, "generation_bytes", lambda _: 1):
        store = await RocksEntryStore.open(folder, MEMORY_BYTES)
    load, lifetime = Load(store, folder, 1000, 1), EXTENTS_MAX * OPEN_LEDGERS // LEDGERS
    for number in range(generations):
        round_, entry_id = divmod(number, lifetime)
        ledger_ids = range(1_000_000 + round_ * OPEN_LEDGERS, 1_000_000 + (round_ + 1) * OPEN_LEDGERS)
        entries = [(i, entry_id, bytes(5000 if i == ledger_ids[0] else 1)) for i in ledger_ids]
        await load.commit(GroupWrites(entries=entries, marks={} if entry_id else dict.fromkeys(ledger_ids, MARK)))
        if number % 1000 == 0:
            print(f"built {number} of {generations} generations", flush=True)
    await store.close()


async def timed(name, work):
    began = time.monotonic()
    result = await work
    print(f"{name}: {time.monotonic() - began:.2f} s", flush=True)
    return result


async def measure(folder, scratch):
    me = psutil.Process()
    crash_image(folder, scratch / "running")
    store = await RocksEntryStore.open(scratch / "running", MEMORY_BYTES)
    await Load(store, scratch, 1000, 100).write(10_000_000)
    await asyncio.sleep(2)
    crash_image(scratch / "running", scratch / "killed")
    await store.close()
    store = await timed("start after a kill", RocksEntryStore.open(scratch / "killed", MEMORY_BYTES))
    await timed("listing the ledgers", store.marks())
    load = Load(store, scratch, 1000, 100)
    await timed("deleting 64 ledgers", load.commit(GroupWrites(deleted=[*range(1_000_001, 1_000_065)])))
    await timed("counting their garbage", store.reclaim(()))
    await timed("planning rewrites", store.rewrite(RewriteGoal(garbage_share=0.15, room_bytes=0)))
    await store.close()
    for name, opened in (("empty", scratch / "empty"), ("large", scratch / "killed")):
        store = await RocksEntryStore.open(opened, MEMORY_BYTES)
        load, began, cpu_s = Load(store, scratch, 1000, 100), time.monotonic(), time.process_time()
        load.open[:] = [load._new_ledger() for _ in range(200)][100:]
        await load.write(500_000_000)
        print(
            f"{name} store: {500 / (time.monotonic() - began):.0f} MB/s, {(time.process_time() - cpu_s) * 2:.1f} CPU",
            f"seconds per GB, longest commit {load.longest_s:.2f} s, {len(os.listdir(opened / 'rocksdb'))} files,",
            f"{me.num_fds()} open files, {me.memory_info().rss / 1e6:.0f} MB of memory",
        )
        await store.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", type=Path, help="build the store in this directory, or measure it if it exists")
    parser.add_argument("--generations", type=int, default=EXTENTS_MAX)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.store and arguments.store.parent) as temporary:
        if shutil.disk_usage(temporary).free < 8e9:
            parser.error("this benchmark needs 8 GB of free disk space")
        store_dir = arguments.store or Path(temporary, "store")
        is_built = store_dir.exists()
        if not is_built:
            asyncio.run(build(store_dir, arguments.generations))
        if is_built or not arguments.store:
            asyncio.run(measure(store_dir, Path(temporary)))
