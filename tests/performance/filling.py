"""Measures what one store costs as it fills, and while retention deletes from it. No network is involved.

Open ledgers get entries in turn, and each is replaced after 8 MB on average. Each tenth of the data prints a line. Then
half as much again is written while the oldest ledgers are deleted, except every fifth, which stands for topics with a
long retention. Space is freed as a bookie does it, beside the writes. Finally the store is killed and opened again, and
some ledgers are read with an empty page cache.
"""

import argparse
import asyncio
import os
import random
import shutil
import sys
import tempfile
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean

import psutil

from magnetar.bookie.space import rewrite_goal
from magnetar.bookie.storage.disk import gauge_of
from magnetar.bookie.storage.entry_store import EntryQuery, GroupWrites, StoreStalled
from magnetar.bookie.storage.rocksdb import RocksEntryStore

GOALS = {"written-filling": 2.3, "written-steady": 3, "cpu-growth": 1.25, "longest-commit-s": 1, "space": 1.25}
FILLING_STEPS, STEADY_STEPS = 10, 5
READ_BYTES = 200_000_000


@dataclass
class Ledger:
    id: int
    length: int
    entries: int = 0


class Load:
    def __init__(self, store, folder, entry_bytes, ledgers, ledger_bytes=8_000_000, group_bytes=1_000_000):
        self.store, self.entry_bytes, self.group_bytes = store, entry_bytes, group_bytes
        self.live_bytes, self.longest_s = 0, 0.0
        self.kept, self._expiring = [], deque()
        self._gauge, self._random, self._body = gauge_of(folder), random.Random(1), os.urandom(entry_bytes)
        self._length_max, self._last_id, self._turn = 2 * ledger_bytes // entry_bytes, 0, 0
        self.open = [self._new_ledger() for _ in range(ledgers)]

    def _new_ledger(self):
        self._last_id += 1
        return Ledger(self._last_id, self._random.randint(1, self._length_max))

    async def commit(self, writes):
        started = time.monotonic()
        while True:
            with suppress(StoreStalled):
                await self.store.commit(writes)
                break
            await asyncio.sleep(0.005)
        self.longest_s = max(self.longest_s, time.monotonic() - started)

    async def write(self, size_bytes):
        for _ in range(size_bytes // self.group_bytes):
            writes = GroupWrites()
            for _ in range(self.group_bytes // self.entry_bytes):
                self._turn = (self._turn + 1) % len(self.open)
                ledger = self.open[self._turn]
                writes.entries.append((ledger.id, ledger.entries, self._body))
                ledger.entries += 1
                if ledger.entries == ledger.length:
                    (self._expiring if self._turn % 5 else self.kept).append(ledger)
                    self.open[self._turn] = self._new_ledger()
            self.live_bytes += len(writes.entries) * self.entry_bytes
            await self.commit(writes)

    async def expire(self, live_bytes_max):
        deleted = []
        while self.live_bytes > live_bytes_max and self._expiring:
            ledger = self._expiring.popleft()
            deleted.append(ledger.id)
            self.live_bytes -= ledger.entries * self.entry_bytes
        await self.commit(GroupWrites(deleted=deleted))
        await self.store.reclaim(deleted)

    async def free_space(self):
        while await self.store.rewrite(rewrite_goal(self.store.usage(), self._gauge(), 0)):
            pass


async def fill(load, folder, size_bytes):
    me, step_bytes, rows = psutil.Process(), size_bytes // FILLING_STEPS, []
    freeing = asyncio.create_task(asyncio.sleep(0))
    for step in range(FILLING_STEPS + STEADY_STEPS):
        began, cpu_s, written = time.monotonic(), time.process_time(), me.io_counters().write_bytes
        load.longest_s = 0
        await load.write(step_bytes)
        seconds = time.monotonic() - began
        if step >= FILLING_STEPS:
            await load.expire(size_bytes)
        if freeing.done():
            freeing = asyncio.create_task(load.free_space())
        if step == FILLING_STEPS + STEADY_STEPS - 1:
            await freeing
        rows.append({
            "live-MB": load.live_bytes / 1e6, "disk-MB": load.store.usage().stored_bytes / 1e6,
            "files": len(os.listdir(folder / "rocksdb")), "open-files": me.num_fds(),
            "MB/s": step_bytes / 1e6 / seconds, "cpu-s/GB": (time.process_time() - cpu_s) * 1e9 / step_bytes,
            "written": (me.io_counters().write_bytes - written) / step_bytes,
            "longest-ms": load.longest_s * 1e3, "rss-MB": me.memory_info().rss / 1e6,
        })  # fmt: skip
        figures = " ".join(f"{name} {value:.1f}" for name, value in rows[-1].items())
        print("fill  " if step < FILLING_STEPS else "steady", figures, flush=True)
    return rows


def figures_of(rows):
    def average(name, some):
        return mean(row[name] for row in some)

    first, second = rows[: FILLING_STEPS // 2], rows[FILLING_STEPS // 2 : FILLING_STEPS]
    return {
        "written-filling": average("written", second),
        "written-steady": average("written", rows[FILLING_STEPS:]),
        "cpu-growth": average("cpu-s/GB", second) / average("cpu-s/GB", first),
        "longest-commit-s": max(row["longest-ms"] for row in rows) / 1e3,
        "space": rows[-1]["disk-MB"] / rows[-1]["live-MB"],
    }


def crash_image(folder, image):
    """Links the files that never change, and copies the others."""

    def copy(source, target):
        return (os.link if source.endswith((".sst", ".blob")) else shutil.copy)(source, target)

    shutil.copytree(folder, image, copy_function=copy)


async def read_cold(store, folder, ledgers):
    """Returns the bytes per second at which whole ledgers are read, one after the other."""
    for file in (folder / "rocksdb").iterdir():
        with suppress(FileNotFoundError), file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    began, size_bytes = time.monotonic(), 0
    for ledger in ledgers:
        first = 0
        while first < ledger.entries and size_bytes < READ_BYTES and time.monotonic() - began < 5:
            [read] = await store.read([EntryQuery(ledger.id, first, ledger.entries - 1, 1 << 20, True)])
            first += len(read.values)
            size_bytes += sum(map(len, read.values))
    return size_bytes / (time.monotonic() - began)


async def main(folder, arguments):
    store = await RocksEntryStore.open(folder / "store", 128 << 20, allows_downgrade=arguments.former_layout)
    load = Load(store, folder, arguments.entry_bytes, arguments.ledgers)
    figures = figures_of(await fill(load, folder / "store", arguments.megabytes * 1_000_000))
    await load.write(5_000_000)
    await asyncio.sleep(1)  # No flush may run during the copy.
    crash_image(folder / "store", folder / "killed")
    await store.close()
    began = time.monotonic()
    store = await RocksEntryStore.open(folder / "killed", 128 << 20, allows_downgrade=arguments.former_layout)
    start_s = time.monotonic() - began
    assert not store.incomplete
    ledgers = load.kept + load.open
    rate = await read_cold(store, folder / "killed", random.Random(2).sample(ledgers, len(ledgers)))
    await store.close()
    print(
        f"{arguments.ledgers} ledgers, entries of {arguments.entry_bytes} bytes:",
        ", ".join(f"{name} {value:.2f} (goal {GOALS[name]})" for name, value in figures.items()),
        f"start-after-kill-s {start_s:.2f} cold-read-MB/s {rate / 1e6:.0f}",
    )
    return any(value > GOALS[name] for name, value in figures.items())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entry-bytes", type=int, default=1000)
    parser.add_argument("--megabytes", type=int, default=3000)
    parser.add_argument("--ledgers", type=int, default=100)
    parser.add_argument("--former-layout", action="store_true", help="store the entries as versions before 0.4.0")
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(asyncio.run(main(Path(temporary), parser.parse_args())))
