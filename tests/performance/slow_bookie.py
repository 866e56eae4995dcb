"""Runs a bookie whose disk has a limited bandwidth: `slow_bookie.py [--reads] BYTES_PER_SECOND bookie ARGUMENTS...`.

With --reads, reads and the tables of copies share that bandwidth. While a file with the name of the data directory and
the suffix `.fsync_s` exists, each commit takes that much longer.
"""

import asyncio
import sys
import time
from pathlib import Path

from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.cli.main import main


def limit_commits(bytes_per_s: float, delay: Path | None = None, *, limits_reads: bool = False) -> None:
    commit, read, free_at = RocksEntryStore.commit, RocksEntryStore.read, 0.0

    def done_at(size_bytes: int) -> float:
        nonlocal free_at
        free_at = max(free_at, time.monotonic()) + size_bytes / bytes_per_s
        return free_at

    def delay_s() -> float:
        return float(delay.read_text() or 0) if delay is not None and delay.exists() else 0.0

    async def slow_commit(store: RocksEntryStore, writes: GroupWrites) -> None:
        """A bookie commits one group at a time, so the duration of each commit limits its total bandwidth."""
        table_bytes = writes.table.size_bytes if limits_reads and writes.table else 0
        ends_at = done_at(table_bytes + sum(len(envelope) for _, _, envelope in writes.entries)) + delay_s()
        await commit(store, writes)
        await asyncio.sleep(ends_at - time.monotonic())

    async def slow_read(store, queries):
        found = await read(store, queries)
        if size_bytes := sum(len(value) for one in found for value in one.values if isinstance(value, bytes)):
            await asyncio.sleep(done_at(size_bytes) - time.monotonic())
        return found

    RocksEntryStore.commit = slow_commit
    if limits_reads:
        RocksEntryStore.read = slow_read


if __name__ == "__main__":
    limits_reads = sys.argv[1] == "--reads" and bool(sys.argv.pop(1))
    folders = [one.removeprefix("data_dir=") for one in sys.argv if one.startswith("data_dir=")]
    limit_commits(float(sys.argv.pop(1)), Path(f"{folders[0]}.fsync_s") if folders else None, limits_reads=limits_reads)
    main()
