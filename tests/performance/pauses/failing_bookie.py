"""Runs a bookie whose commits take 500 ms after SIGUSR1, and never finish after SIGUSR2. It keeps its session."""

import asyncio
import signal

from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.cli.main import main

DELAYS_S = {signal.SIGUSR1: 0.5, signal.SIGUSR2: 86_400.0}
commit = RocksEntryStore.commit


def delay_commits(number: int, _frame: object) -> None:
    async def delayed(store: RocksEntryStore, writes: GroupWrites) -> None:
        await asyncio.sleep(DELAYS_S[number])
        await commit(store, writes)

    RocksEntryStore.commit = delayed


if __name__ == "__main__":
    for one in DELAYS_S:
        signal.signal(one, delay_commits)
    main()
