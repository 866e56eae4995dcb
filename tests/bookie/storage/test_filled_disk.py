"""The store on a real file system that another program fills. `FILL_ROUNDS` and `SEED` vary the random histories."""

import asyncio
import itertools
import os
import random
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest

from magnetar.bookie.space import rewrite_goal
from magnetar.bookie.storage.disk import gauge_of
from magnetar.bookie.storage.entry_store import (
    EntryQuery,
    GroupWrites,
    StillOnDisk,
    StoreFailed,
    StoreFull,
    StoreStalled,
    is_lack_of_space,
)
from magnetar.bookie.storage.full_disk import resuming
from magnetar.bookie.storage.full_disk.ballast import free_bytes
from magnetar.bookie.storage.full_disk.resuming import ResumingStore
from testing.disk_images import Disk
from testing.rocks_store import commit

MIB = 1 << 20
KINDS = ["tmpfs", "ext4", "xfs"] if "FILL_ROUNDS" in os.environ else ["tmpfs"]
"""Only the suite `disks` may use loop devices."""
SEED = int(os.environ.get("SEED") or 1)
ROUNDS = int(os.environ.get("FILL_ROUNDS") or 4)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(resuming, "CHECK_S", 0.05)
    monkeypatch.setattr(resuming, "RETRY_S", 0.1)


@asynccontextmanager
async def opened(folder, memory_bytes=16 * MIB, wal_dir=None, has_generations=True):
    store = await ResumingStore.open(folder / "store", memory_bytes, wal_dir)
    try:
        assert not store.incomplete
        if has_generations:
            await store.start_generations()
        yield store
    finally:
        await store.close()


def entry(ledger_id, entry_id):
    return b"%08d%08d" % (ledger_id, entry_id) * (200 if ledger_id % 2 else 3000)


class History:
    """Changes a store without ever measuring the disk. `lengths` has the confirmed entries of each ledger."""

    def __init__(self, store, disk):
        self.store, self.gauge, self.rng = store, gauge_of(disk.path), random.Random(SEED)
        self.lengths, self.live, self.ids = {}, [], itertools.count(1)
        self.confirmed = self.refused = 0
        self.deleted = []

    def goal(self):
        return rewrite_goal(self.store.usage(), self.gauge(), 0, pause_factor=0)

    async def change(self):
        while len(self.live) < 6:
            self.live.append(next(self.ids))
        ledger_id, chance, store = self.rng.choice(self.live), self.rng.random(), self.store
        first = self.lengths.setdefault(ledger_id, 0)
        entries = [(ledger_id, n, entry(ledger_id, n)) for n in range(first, first + self.rng.randint(1, 20))]
        if chance < 0.05 or first > 300:
            await store.commit(GroupWrites(deleted=[ledger_id], meta={"deleted": b"%d" % ledger_id}))
            self.live.remove(ledger_id)
            self.deleted.append(ledger_id)
            self.lengths[ledger_id] = 0
            return
        table = await store.write_table(ledger_id, first, [one[2] for one in entries]) if chance < 0.2 else None
        try:
            await store.commit(GroupWrites(table=table) if table else GroupWrites(entries))
        finally:
            await store.discard_table()
        self.lengths[ledger_id] += len(entries)
        self.confirmed += 1

    async def free_space(self):
        deleted = self.deleted.copy()
        await self.store.reclaim(deleted)
        del self.deleted[: len(deleted)]
        await self.store.rewrite(self.goal())

    async def purge(self):
        with suppress(StillOnDisk):
            await self.store.purge(self.goal, everything=True)

    async def repeat(self, work, pause_s, stop):
        while not stop.is_set():
            try:
                await work()
            except StoreStalled as stall:
                self.refused += isinstance(stall, StoreFull)
            await asyncio.sleep(pause_s)

    async def check(self, store):
        """A refused entry must be absent, because the bookie may have said so."""
        for ledger_id, length in self.lengths.items():
            [read] = await store.read([EntryQuery(ledger_id, 0, length, 1 << 30)])
            is_equal = read.values == [*(entry(ledger_id, n) for n in range(length)), None]
            assert is_equal, ledger_id


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@pytest.mark.system
@pytest.mark.timeout(60 * ROUNDS)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "layout", ["usual", *(pytest.param(one, marks=pytest.mark.long) for one in ("log disk", "former"))]
)
async def test_a_disk_that_fills_at_random_moments_loses_nothing(tmp_path, kind, layout):
    with ExitStack() as stack:
        names = ["data", "log"] if layout == "log disk" else ["data"]
        disks = [stack.enter_context(Disk(tmp_path / name, kind, 512 * MIB)) for name in names]
        options = {"wal_dir": disks[1].path / "wal" if disks[1:] else None, "has_generations": layout != "former"}
        async with opened(disks[0].path, **options) as store:
            history, stop, rng = History(store, disks[0]), asyncio.Event(), random.Random(SEED)
            async with asyncio.TaskGroup() as tasks:
                for work, pause_s in ((history.change, 0.003), (history.free_space, 0.05), (history.purge, 1)):
                    tasks.create_task(history.repeat(work, pause_s, stop))
                for disk in itertools.islice(itertools.cycle(disks), ROUNDS):
                    await asyncio.sleep(rng.random() / 2)
                    refused = history.refused
                    with disk.filled():
                        await until(lambda disk=disk, refused=refused: disk.fill() or history.refused > refused)
                        for _ in range(rng.randrange(8)):
                            await asyncio.sleep(rng.random() / 5)
                            disk.fill()
                    await until(lambda before=history.confirmed: history.confirmed > before + 20)
                stop.set()
            await until(lambda: not store.usage().stuck_bytes and not store.shortage.is_suspended)
            await history.check(store)
        async with opened(disks[0].path, **options) as store:
            await history.check(store)


@pytest.mark.system
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("memory_mib", [16, pytest.param(128, marks=pytest.mark.long)])
async def test_a_deletion_frees_a_disk_without_a_free_byte(tmp_path, kind, memory_mib):
    with Disk(tmp_path / "data", kind, max(320, 10 * memory_mib) * MIB) as disk:
        async with opened(disk.path, memory_mib * MIB) as store:
            history, count = History(store, disk), 300 + 4 * memory_mib
            for n in range(count):
                await commit(store, GroupWrites([(i, n, entry(i, n)) for i in (2, 4, 6, 8)]))
            disk.fill()
            async with asyncio.timeout(60):
                await commit(store, GroupWrites(deleted=[2, 4, 6]))
                while free_bytes(disk.path) - store.shortage.borrowed_bytes < 2 * count * len(entry(2, 0)):
                    with suppress(StoreStalled):
                        await history.free_space()
                    await asyncio.sleep(0.05)
            history.lengths = {2: 0, 8: count}
            await history.check(store)


async def test_a_failed_fsync_is_fatal_even_if_it_reports_a_lack_of_space(tmp_path, monkeypatch):
    def fail(number):
        raise OSError(28, os.strerror(28))

    async with opened(tmp_path) as store:
        monkeypatch.setattr(store._store._side_file, "write", fail)
        with pytest.raises(StoreFailed, match="an fsync failed"):
            await store.commit(GroupWrites())
    assert not is_lack_of_space(Exception("IO error: No space left on device: While fdatasync: 000012.sst"))


async def test_a_store_that_returns_without_a_confirmed_group_has_failed(tmp_path):
    async with opened(tmp_path) as store:
        store._store._database.group += 1
        store._store.stop_writing()
        with pytest.raises(StoreFailed, match="has changed"):
            await commit(store, GroupWrites())
