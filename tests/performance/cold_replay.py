"""Counts the disk reads with which a store replays a busy ledger, and quiet ledgers that were written beside it.

It needs root, because it mounts the store's file system again before each replay, which empties the page cache.
"""

import asyncio
import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from magnetar.bookie.storage.entry_store import EntryQuery, GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from testing.disk_images import Disk
from testing.rocks_store import commit

MEMORY_BYTES = 16 << 20
GROUPS = 200
"""Each group fills a generation, so every entry of a quiet ledger is in another file."""
LEDGERS = {1: (100_000, 20), 2: (300, 1), 3: (5000, 1)}
"""The size of each ledger's entries, and their number in a group."""


def disk_reads(disk):
    """Returns the requests and the bytes."""
    device = disk.path.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(fields[0]), int(fields[2]) * 512


async def write(folder):
    store = await RocksEntryStore.open(folder, MEMORY_BYTES)
    for group in range(GROUPS):
        entries = [(i, group * count + n, bytes(size)) for i, (size, count) in LEDGERS.items() for n in range(count)]
        await commit(store, GroupWrites(entries))
    await store.close()


async def replay(disk, ledger_id, size_bytes, count):
    store = await RocksEntryStore.open(disk.path / "store", MEMORY_BYTES)
    before, done = disk_reads(disk), 0
    while done < count:
        [read] = await store.read([EntryQuery(ledger_id, done, count - 1, 1 << 20, caller_verifies=True)])
        assert set(map(len, read.values)) == {size_bytes}
        done += len(read.values)
    reads, read_bytes = (now - earlier for now, earlier in zip(disk_reads(disk), before, strict=True))
    await store.close()
    print(
        f"{count:5} entries of {size_bytes:6} bytes: {reads / count:.1f} reads per entry, "
        f"{1e6 * reads / count / size_bytes:.0f} per MB, {read_bytes / count / size_bytes:.1f} bytes per byte"
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, Disk(Path(folder, "disk"), "ext4", 2 << 30) as disk:
        asyncio.run(write(disk.path / "store"))
        for ledger_id, (size_bytes, count) in LEDGERS.items():
            disk.remount()
            asyncio.run(replay(disk, ledger_id, size_bytes, GROUPS * count))
