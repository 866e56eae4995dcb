"""Helpers for tests of the store on real RocksDB."""

import asyncio
from contextlib import suppress

from magnetar.bookie.storage.entry_store import RewriteGoal, StoreStalled

NO_GARBAGE = RewriteGoal(garbage_share=0.0, room_bytes=1 << 40)


async def commit(store, writes):
    while True:
        with suppress(StoreStalled):
            return await store.commit(writes)
        await asyncio.sleep(0.005)


async def rewrite(store, goal=NO_GARBAGE):
    await store.reclaim(())
    while await store.rewrite(goal):
        pass


def flush_family(store, name):
    """Flushes one column family ahead of the others. `generations` stands for the one that gets new entries."""
    generations = store._writer.generations
    if name == "generations":
        generations.end_generation()
        generations.families[generations.active].flush(True)
    else:
        (generations.index.family if name == "runs" else store._database.families[name]).flush(True)


def numbered_families(store):
    return ["entries", "ledgers", *["runs", "generations"] * store.has_generations]


def is_flushing(store):
    return bool(store._database.db.property_int_value("rocksdb.num-running-flushes")) or any(
        family.property_int_value("rocksdb.num-immutable-mem-table")
        for family in (store._writer.ledger_order.family, *getattr(store._writer.generations, "families", ()))
    )


def files_with(directory, *wanted):
    """The names of the files below the directory that contain any of the byte strings."""
    found = []
    for file in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if any(map(file.read_bytes().__contains__, wanted)):
                found.append(file.name)
    return found
