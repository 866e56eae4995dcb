"""A bookie on RocksDB frees the space of deleted ledgers, and changes its layout when it starts."""

import asyncio

import pytest

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.space import rewrite_goal
from magnetar.bookie.storage import upgrade
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import StoreFull, StoreUsage
from magnetar.bookie.storage.full_disk.resuming import ResumingStore
from magnetar.node.settings import BookieSettings
from magnetar.runtime.clock import wall_clock_us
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


async def test_a_store_in_the_old_layout_gets_generations_once_its_disk_has_room(
    metadata, keyspace, writer, tmp_path, monkeypatch
):
    async def full(_store):
        raise StoreFull("no space left on device")

    monkeypatch.setattr(upgrade, "RETRY_S", 0.01)
    settings = BookieSettings(id="a", data_dir=tmp_path / "a")
    with monkeypatch.context() as patch:
        patch.setattr(ResumingStore, "start_generations", full)
        bookie = await Bookie.start(settings, metadata, keyspace, serve=False)
        await bookie.handlers.add(writer().add(0))
        assert not bookie._store.has_generations
    while not bookie._store.has_generations:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await bookie.handlers.add(writer().add(1))
    responses = (await bookie.handlers.read(writer().read(0, 1))).responses
    await bookie.stop()
    assert [response.entry for response in responses] == [writer().entry(0), writer().entry(1)]
