"""A bookie on RocksDB frees the space of deleted ledgers, and changes its layout only when the feature level allows."""

import asyncio
import os
import subprocess
import sys

import pytest

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.space import rewrite_goal
from magnetar.bookie.storage import upgrade
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import StoreUsage
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Put
from magnetar.node.settings import BookieSettings
from magnetar.runtime.clock import wall_clock_us
from testing.released_version import released_environment
from testing.rocks_store import files_with

DAY_US = 24 * 3600 * 1_000_000


@pytest.mark.parametrize(
    ("garbage", "free", "after_moves", "share", "pause_factor"),
    [(10, 500, False, 0.15, 3), (20, 500, False, 0.15, 0), (10, 500, True, 0.03, 3), (1, 100, False, 0.03, 0)],
)
def test_the_limit_and_the_pace_follow_the_garbage_and_the_disk(garbage, free, after_moves, share, pause_factor):
    disk = DiskUsage(free << 20, 1000 << 20)
    goal = rewrite_goal(StoreUsage(100, garbage), disk, 7, after_moves=after_moves)
    assert goal == (share, (free - 4) << 19, 7, pause_factor)


async def with_thin_garbage(bookies, writer):
    """Returns a bookie that has deleted one of ten ledgers. No record names any of them."""
    bookies.now_us = wall_clock_us()
    bookie = await bookies.start(rocksdb=True)
    await bookie.space.recover()
    for ledger_id in range(1, 11):
        await bookie.handlers.add(writer(ledger_id).add(*range(5), payload=b"<ledger %d>" % ledger_id * 500))
    assert await bookie.collector._delete(1, 0)
    await bookie._store.reclaim([1])
    return bookie


async def test_deleted_entries_leave_the_disk_within_the_stated_time(bookies, writer, tmp_path):
    bookie = await with_thin_garbage(bookies, writer)
    bookies.now_us += 22 * DAY_US
    await bookie.space.recover()
    assert files_with(tmp_path, b"<ledger 1>")
    bookies.now_us += DAY_US
    await bookie.space.recover()
    assert files_with(tmp_path, b"<ledger 1>") == []
    assert files_with(tmp_path, b"<ledger 2>")


async def test_a_purge_removes_deleted_entries_at_once(bookies, writer, tmp_path):
    bookie = await with_thin_garbage(bookies, writer)
    await bookie.space.purge()
    assert files_with(tmp_path, b"<ledger 1>") == []


async def test_the_source_of_a_rebalance_is_freed_when_the_moves_have_ended(bookies, writer):
    bookie = await with_thin_garbage(bookies, writer)
    await bookie._store._run(bookie._store._committer, bookie._store._writer.flush_all)
    for moved in (False, True, True):
        bookie.space.collected(moved=moved)
        await bookie.space.recover()
        assert bookie.registration_record().disk_garbage_bytes > 20_000
    bookie.space.collected(moved=False)
    await bookie.space.recover()
    assert bookie.registration_record().disk_garbage_bytes == 0


READ = """
import asyncio, pathlib
from magnetar.bookie.storage.rocksdb import RocksEntryStore

async def main():
    store = await RocksEntryStore.open(pathlib.Path("store"), 16 << 20)
    print(sum(isinstance(value, bytes) for value in (await store.lookup([(7, 0), (7, 1)])).values()))
    await store.close()

asyncio.run(main())
"""


@pytest.mark.system
async def test_a_downgrade_works_until_the_feature_level_is_raised(metadata, keyspace, writer, tmp_path, monkeypatch):
    monkeypatch.setattr(upgrade, "READ_INTERVAL_S", 0.01)
    settings = BookieSettings(id="a", data_dir=tmp_path / "a")
    released = os.environ | released_environment(tmp_path, "2e9089d6")

    def downgraded():
        command = sys.executable, "-c", READ
        ran = subprocess.run(command, cwd=settings.data_dir, env=released, capture_output=True, text=True, check=False)
        return ran.stdout.strip() or ran.stderr

    other = await Bookie.start(BookieSettings(id="b", data_dir=tmp_path / "b"), metadata, keyspace, serve=False)
    await other.stop()
    await metadata.txn([], [Put(keyspace.level(), encode_counter(9))])
    bookie = await Bookie.start(settings, metadata, keyspace, serve=False)
    await bookie.handlers.add(writer().add(0))
    await bookie.space.recover()
    await bookie.space.purge()
    await bookie.stop()
    assert downgraded() == "1"

    bookie = await Bookie.start(settings, metadata, keyspace, serve=False)
    await raise_level(metadata, keyspace, 10)
    while not bookie._store.has_generations:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await bookie.handlers.add(writer().add(1))
    responses = (await bookie.handlers.read(writer().read(0, 1))).responses
    await bookie.stop()
    assert [response.entry for response in responses] == [writer().entry(0), writer().entry(1)]
    assert "StoreUnopenable" in downgraded()
