"""Runs a bookie whose disk has a limited bandwidth: `slow_bookie.py BYTES_PER_SECOND bookie ARGUMENTS...`.

While a file with the name of the data directory and the suffix `.fsync_s` exists, each commit takes that much longer.
"""

import asyncio
import sys
import time
from pathlib import Path

from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.cli.main import main


def limit_commits(bytes_per_s: float, delay: Path | None = None) -> None:
    commit = RocksEntryStore.commit

    def delay_s() -> float:
        return float(delay.read_text() or 0) if delay is not None and delay.exists() else 0.0

    async def slow_commit(store: RocksEntryStore, writes: GroupWrites) -> None:
        """A bookie commits one group at a time, so the duration of each commit limits its total bandwidth."""
        done_at = time.monotonic() + sum(len(envelope) for _, _, envelope in writes.entries) / bytes_per_s
        done_at += delay_s()
        await commit(store, writes)
        await asyncio.sleep(done_at - time.monotonic())

    RocksEntryStore.commit = slow_commit


if __name__ == "__main__":
    folders = [one.removeprefix("data_dir=") for one in sys.argv if one.startswith("data_dir=")]
    limit_commits(float(sys.argv.pop(1)), Path(f"{folders[0]}.fsync_s") if folders else None)
    main()
