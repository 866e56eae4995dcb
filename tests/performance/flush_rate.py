"""Writes to a bookie's store as fast as it accepts, and prints the rate of each second.

The limit for flushes starts at 131 MB/s, so on a disk that is fast enough, the rate must rise beyond that.
"""

import argparse
import asyncio
import os
import tempfile
import time
from pathlib import Path

from magnetar.bookie.storage.entry_store import GroupWrites, StoreStalled
from magnetar.bookie.storage.rocksdb import RocksEntryStore

ENTRY = os.urandom(1 << 20)


async def write(directory: Path, megabytes: int) -> None:
    store = await RocksEntryStore.open(directory, 128 << 20)
    await asyncio.sleep(1)  # An idle store has the lowest limit.
    written, reported, reported_at = 0, 0, time.monotonic()
    while written < megabytes:
        try:
            await store.commit(GroupWrites(entries=[(1, written, ENTRY)]))
            written += 1
        except StoreStalled:
            await asyncio.sleep(0.002)
        if (elapsed_s := time.monotonic() - reported_at) >= 1:
            print(f"{(written - reported) * len(ENTRY) / elapsed_s / 1e6:.0f} MB/s", flush=True)
            reported, reported_at = written, time.monotonic()
    await store.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", help="A directory on the disk to measure.")
    parser.add_argument("--megabytes", type=int, default=3000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        asyncio.run(write(Path(folder), arguments.megabytes))
