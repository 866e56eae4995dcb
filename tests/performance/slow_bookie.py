"""Runs a bookie whose disk has a limited bandwidth: `slow_bookie.py BYTES_PER_SECOND bookie ARGUMENTS...`."""

import asyncio
import sys
import time

from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.cli.main import main


def limit_commits(bytes_per_s: float) -> None:
    commit = RocksEntryStore.commit

    async def slow_commit(store: RocksEntryStore, writes: GroupWrites) -> None:
        """A bookie commits one group at a time, so the duration of each commit limits its total bandwidth."""
        done_at = time.monotonic() + sum(len(envelope) for _, _, envelope in writes.entries) / bytes_per_s
        await commit(store, writes)
        await asyncio.sleep(done_at - time.monotonic())

    RocksEntryStore.commit = slow_commit


if __name__ == "__main__":
    limit_commits(float(sys.argv.pop(1)))
    main()
