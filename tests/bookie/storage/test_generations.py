"""The layout with generations on real RocksDB: what it writes, how it frees space, and how it meets damage."""

import asyncio
import os
import shutil
import subprocess
import threading
import time

import psutil
import pytest
from bookie.storage.test_rocksdb_damage import flip

from magnetar.bookie.space import rewrite_goal
from magnetar.bookie.storage import families, options, reclaiming
from magnetar.bookie.storage.disk import gauge_of
from magnetar.bookie.storage.entry_store import (
    Damaged,
    EntryQuery,
    GroupWrites,
    LedgerMark,
    RewriteGoal,
    StillOnDisk,
    StoreDamaged,
    StoreFailed,
    StoreStalled,
)
from magnetar.bookie.storage.families import full_memtables
from magnetar.bookie.storage.generations import extents, keys, rewriting
from magnetar.bookie.storage.reading import StoreReader
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.wire.envelope import encode
from testing.crash_copy import crash_copy
from testing.log_world import until
from testing.rocks_store import NO_GARBAGE, commit, files_with, flush_family, rewrite

MARK = LedgerMark(b"token", 1, stored=True)


def tag(ledger_id):
    return b"<ledger %d>" % ledger_id


def entry(ledger_id, entry_id, size_bytes):
    return encode(ledger_id, entry_id, entry_id - 1, 1, tag(ledger_id).ljust(size_bytes - 40))


async def write(store, ledger_ids, entry_ids, size_bytes=1000):
    """Gives the ledgers entries in turn, in groups of about 200 kB."""
    entries = [(i, n, entry(i, n, size_bytes)) for n in entry_ids for i in ledger_ids]
    count = max(1, 200_000 // size_bytes)
    for start in range(0, len(entries), count):
        marks = dict.fromkeys(ledger_ids, MARK) if start == 0 else {}
        await commit(store, GroupWrites(entries=entries[start : start + count], marks=marks))


async def read(store, ledger_id, count):
    found = await store.lookup([(ledger_id, entry_id) for entry_id in range(count)])
    return list(found.values())


async def is_whole(store, ledger_id, count, size_bytes=1000):
    return await read(store, ledger_id, count) == [entry(ledger_id, n, size_bytes) for n in range(count)]


async def delete(store, ledger_ids):
    await commit(store, GroupWrites(deleted=list(ledger_ids)))
    await store.reclaim(ledger_ids)


@pytest.fixture
async def stores(tmp_path):
    """Opens a store, and closes the one that was opened before."""
    opened = []

    async def open_store(directory=tmp_path / "store", wal_dir=None, **layout):
        if opened:
            await opened.pop().close()
        if directory is not None:
            opened.append(await RocksEntryStore.open(directory, 16 << 20, wal_dir, **layout))
            return opened[0]
        return None

    yield open_store
    await open_store(None)


def written_bytes(store):
    store._writer.flush_all()
    return psutil.Process().io_counters().write_chars


@pytest.mark.slow
@pytest.mark.parametrize(("size_bytes", "ledgers"), [(200, 100), (1000, 100), (16_000, 20)])
async def test_a_full_store_writes_each_byte_about_twice(stores, size_bytes, ledgers):
    """The store has about 25 generations. They are a tenth of their usual size, so the index costs more than usual."""
    store, count = await stores(), 20_000_000 // size_bytes // ledgers
    await write(store, range(1, ledgers + 1), range(count), size_bytes)
    before = written_bytes(store)
    await write(store, range(1, ledgers + 1), range(count, 2 * count), size_bytes)
    assert 1.8 < (written_bytes(store) - before) / 20_000_000 < (2.45 if size_bytes == 200 else 2.3)


async def test_entries_that_fill_the_blocks_of_a_memtable_badly_do_not_split_a_generation(stores, monkeypatch):
    """Both parts of a generation would have its marker. Overlapping tables are rewritten instead of being moved."""
    monkeypatch.setattr(options, "MEMTABLE_FULL_MIN", options.GENERATION_FULL_MAX)
    store = await stores()
    for entry_id in range(80):
        await write(store, [1], [entry_id], 53_000)
    store._writer.flush_all()
    numbers = [number for first, last in generations_of_tables(store) for number in range(first, last + 1)]
    assert len(numbers) == len(set(numbers)) > 2


async def test_the_size_of_the_log_stays_limited_although_rocksdb_never_has_to_flush_for_it(stores, tmp_path):
    """RocksDB would sometimes choose the family with the current generation."""
    store = await stores()
    for first in range(0, 300, 20):
        await write(store, range(1, 101), range(first, first + 20))
        await until(lambda: not any(map(full_memtables, store._writer._small_families())))
    await stores(None)
    assert '"flush_reason": "WAL Full"' not in (tmp_path / "store/rocksdb/LOG").read_text()
    assert '"flush_reason": "Manual Flush"' in (tmp_path / "store/rocksdb/LOG").read_text()
    assert sum(log.stat().st_size for log in (tmp_path / "store/rocksdb").glob("*.log")) < 20_000_000


def generations_of_tables(store):
    found = [(table["start_key"], table["end_key"]) for table in store._database.db.live_files()]
    return [(keys.generation_of(a), keys.generation_of(b)) for a, b in found if len(a) == keys.ENTRY_KEY.size]


async def test_a_striped_ledger_is_released_in_small_groups_and_with_few_tombstones(stores, tmp_path, monkeypatch):
    monkeypatch.setattr(rewriting, "RELEASED_RUNS_MAX", 100)
    store = await stores()
    await write(store, [1, 2], range(0, 2000, 2), 100)
    await commit(store, GroupWrites(deleted=[1]))
    before = store._writer.group
    await store.reclaim(())
    assert store._writer.group - before >= 10
    garbage = [run for _, run in store._writer.generations.index.garbage(0, 100)]
    assert (len(garbage), sum(run.size_bytes for run in garbage)) == (10, 1000 * 116)
    await store.purge(lambda: NO_GARBAGE, everything=True)
    assert files_with(tmp_path, tag(1)) == []
    assert (await read(store, 2, 2000))[::2] == [entry(2, n, 100) for n in range(0, 2000, 2)]


async def test_loading_a_new_ledger_does_not_pass_the_tombstones_of_deleted_ones(stores):
    store = await stores()

    async def cpu_s_to_load(ledger_ids):
        await write(store, ledger_ids, [0], 100)
        began = time.process_time()
        assert {state.last_entry for state in (await store.load(ledger_ids)).values()} == {0}
        return time.process_time() - began

    usual_s = await cpu_s_to_load(range(1, 2001))
    await delete(store, range(1, 2001))
    assert await cpu_s_to_load(range(3001, 5001)) < 8 * usual_s


async def test_a_stalled_rewrite_leaves_no_tombstones_beside_later_entries(stores, monkeypatch):
    """Their common table would overlap all newer tables of the family, and would be compacted with them."""
    store = await stores()
    await write(store, [1, 2, 3], range(10))
    await delete(store, [1, 2])
    writer, calls = store._writer, []

    def stalls_after_one(build, write=writer.write_unnumbered):
        if calls:
            raise StoreStalled("too many memtables")
        calls.append(write(build))

    monkeypatch.setattr(rewriting, "TOMBSTONES_PER_WRITE", 1)
    monkeypatch.setattr(writer, "write_unnumbered", stalls_after_one)
    with pytest.raises(StoreStalled):
        await rewrite(store)
    writer.end_generation(changes_family=True)
    await write(store, [4], range(10))
    writer.flush_all()
    newest = writer.generations.last_generations[0]
    assert (newest, newest) in generations_of_tables(store)


@pytest.mark.parametrize("purges", [False, True])
async def test_a_long_pass_over_the_former_layout_lets_new_garbage_be_freed(stores, monkeypatch, purges):
    store = await stores(allows_downgrade=True)
    await write(store, [1, 2], range(20), 16_000)
    store = await stores()
    await delete(store, [1])
    await write(store, [3], range(100))
    former, extents_, garbage = store._writer.ledger_order, store._writer.generations.index.extents, []

    def compact(key_range, compact=former.compact):
        if not garbage:
            store._writer.commit(GroupWrites(deleted=[3]))
            store._reclaimer._rewriter.release_some()
        garbage.append(extents_.garbage_bytes)
        compact(key_range)

    ranges = former.table_ranges() * 3
    monkeypatch.setattr(former, "table_ranges", lambda above_last_level=False: [] if above_last_level else ranges)
    monkeypatch.setattr(former, "compact", compact)
    monkeypatch.setattr(reclaiming, "PLAN_LIFETIME_S", 0)
    await (store.purge(lambda: NO_GARBAGE, everything=False) if purges else rewrite(store))
    assert garbage[:2] == [100 * 1016, 0]
    assert (former.garbage_bytes(), await is_whole(store, 2, 20, 16_000)) == (0, True)


@pytest.mark.parametrize("size_bytes", [1000, 16_000])
async def test_only_the_files_with_the_most_garbage_are_rewritten(stores, tmp_path, size_bytes):
    store, count = await stores(), 100_000 // size_bytes
    for period, ledger_ids in enumerate([range(1, 11), range(11, 21), range(21, 31)]):
        await write(store, ledger_ids, range(count), size_bytes)
        await delete(store, ledger_ids[: [1, 7, 2][period]])
    before = store.usage()
    assert before.garbage_bytes == pytest.approx(1_000_000, rel=0.1)
    await rewrite(store, RewriteGoal(garbage_share=0.2, room_bytes=1 << 30))
    assert store.usage().garbage_bytes == pytest.approx(300_000, rel=0.1)
    tables = {i: [name for name in files_with(tmp_path, tag(i)) if not name.endswith(".log")] for i in (1, 11, 21)}
    assert {ledger_id for ledger_id, names in tables.items() if names} == {1, 21}
    assert all([await is_whole(store, ledger_id, count, size_bytes) for ledger_id in (2, 18, 30)])


async def test_the_garbage_is_still_counted_after_a_kill(stores, tmp_path):
    store = await stores()
    await write(store, [1, 2, 3], range(100))
    await delete(store, [1])
    await commit(store, GroupWrites(deleted=[2]))
    store = await stores(crash_copy(tmp_path / "store", tmp_path / "killed"))
    await store.reclaim(())
    assert store.usage().garbage_bytes == 200 * 1016
    assert await store.sizes([1, 2, 3]) == {1: 0, 2: 0, 3: 100 * 1016}


@pytest.mark.parametrize("wal", ["", "wal"])
@pytest.mark.parametrize("former", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_purge_leaves_no_deleted_byte_in_tables_blobs_or_reused_logs(stores, tmp_path, wal, former):
    store = await stores(wal_dir=tmp_path / wal if wal else None, allows_downgrade=former)
    await write(store, [1, 2], range(400), 16_000)
    await write(store, [3, 4], range(1000), 1000)
    await delete(store, [1, 3])
    await write(store, [5], range(10))
    assert {name.partition(".")[2] for name in files_with(tmp_path, tag(1), tag(3))} >= {"blob", "log"}
    await store.purge(lambda: NO_GARBAGE, everything=True)
    assert files_with(tmp_path, tag(1), tag(3)) == []
    await write(store, [5], range(10, 20))
    killed = crash_copy(tmp_path, tmp_path.with_name(tmp_path.name + "-killed"))
    store = await stores(killed / "store", killed / wal if wal else None, allows_downgrade=former)
    assert not store.incomplete
    assert [await is_whole(store, *ledger) for ledger in ((2, 400, 16_000), (4, 1000), (5, 20))] == [True] * 3


async def test_a_rewrite_starts_no_flush_for_which_the_disk_has_no_room(stores):
    store = await stores()
    await write(store, [1], range(100))
    await delete(store, [1])
    await write(store, [2], range(600))
    assert not await store.rewrite(RewriteGoal(0, room_bytes=0))
    assert await store.rewrite(RewriteGoal(0, room_bytes=300_000))


async def test_a_purge_without_room_says_so(stores):
    store = await stores()
    await write(store, [1, 2], range(100))
    await delete(store, [1])
    with pytest.raises(StillOnDisk, match="too little free space"):
        await store.purge(lambda: RewriteGoal(0, room_bytes=50_000), everything=True)


@pytest.mark.slow
async def test_the_number_of_files_stays_bounded(stores, tmp_path, monkeypatch):
    monkeypatch.setattr(options, "generation_bytes", lambda _: 10_000)
    monkeypatch.setattr(extents, "EXTENTS_MAX", 20)
    store, files = await stores(), []
    for start in range(0, 240, 40):
        for entry_id in range(start, start + 40):
            await write(store, [1, 2], [entry_id], 6000)
        await rewrite(store)
        files.append(sum(file.suffix in (".sst", ".blob") for file in (tmp_path / "store" / "rocksdb").iterdir()))
    assert store.usage().extents <= 20 + extents.EXTENTS_ADDED_MAX
    assert max(files) < 60
    assert len(list((tmp_path / "store" / "rocksdb").glob("*.log"))) < 80
    assert await is_whole(store, 1, 240, 6000)


def tables(store, is_wanted):
    found = [table for table in store._database.db.live_files() if is_wanted(table["start_key"], table["end_key"])]
    return [store._path / table["name"].lstrip("/") for table in found]


@pytest.mark.slow
async def test_a_damaged_index_never_makes_an_entry_absent(stores, tmp_path):
    store = await stores()
    await write(store, range(1, 101), range(0, 20, 2), 100)
    await stores()
    [index] = tables(await stores(), lambda _, end: end.startswith(b"r"))
    await stores(None)
    outcomes = set()
    for position in range(50, index.stat().st_size, index.stat().st_size // 12):
        shutil.rmtree(tmp_path / "damaged", ignore_errors=True)
        shutil.copytree(tmp_path / "store", tmp_path / "damaged")
        flip(tmp_path / "damaged" / "rocksdb" / index.name, position)
        try:
            store = await RocksEntryStore.open(tmp_path / "damaged", 16 << 20)
        except StoreDamaged:
            continue
        assert 0 not in (await store.sizes(range(1, 101))).values()
        states = await store.load(range(1, 101))
        for ledger_id, state in states.items():
            assert state.tail_damage or state.last_entry == 18
            for entry_id, value in list(enumerate(await read(store, ledger_id, 20)))[::2]:
                assert isinstance(value, Damaged) or value == entry(ledger_id, entry_id, 100)
                outcomes.add(type(value))
        await store.close()
    assert outcomes == {Damaged, bytes}


async def test_an_indexed_entry_that_a_lost_log_had_is_damaged_and_not_absent(stores, tmp_path, monkeypatch):
    store = await stores()
    await write(store, [1], range(3))
    generations = store._writer.generations
    with monkeypatch.context() as patch:  # The generation is indexed, but its flush has not begun.
        patch.setattr(generations, "families", [Unflushed(family) for family in generations.families])
        store._writer.end_generation(changes_family=True)
    for name in ("generations", "runs", "ledgers", "entries"):
        flush_family(store, name)
    killed = crash_copy(tmp_path / "store", tmp_path / "killed")
    whole = shutil.copytree(killed, tmp_path / "whole")
    for log in killed.rglob("*.log"):
        log.unlink()
    store = await stores(killed)
    assert store.incomplete
    assert [type(value) for value in await read(store, 1, 4)] == [Damaged, Damaged, Damaged, type(None)]
    store = await stores(whole)
    assert not store.incomplete
    assert await is_whole(store, 1, 3)


@pytest.mark.parametrize("damaged", [0, 100, 199])
async def test_an_iterator_that_ends_at_damage_hides_no_entry(stores, tmp_path, damaged, monkeypatch):
    store = await stores()
    await write(store, [1, 2], range(200))
    store = await stores()
    with monkeypatch.context() as patch:
        patch.setattr("magnetar.bookie.storage.generations.entries.get", None)
        assert await is_whole(store, 1, 200)
    await stores(None)
    [name] = (name for name in files_with(tmp_path, tag(1)) if name.endswith(".sst"))
    flip(table := tmp_path / "store" / "rocksdb" / name, table.read_bytes().index(entry(1, damaged, 1000)))
    values = await read(await stores(), 1, 200)
    assert isinstance(values[damaged], Damaged)
    assert all(isinstance(value, Damaged) or value == entry(1, n, 1000) for n, value in enumerate(values))
    assert sum(isinstance(value, Damaged) for value in values) < 20


class Unflushed:
    """A column family that ignores requests to flush."""

    def __init__(self, family):
        self.property_int_value = family.property_int_value

    def flush(self, wait):
        pass


@pytest.mark.parametrize("damaged", [0, 50])
async def test_a_damaged_table_fails_one_rewrite_and_is_then_left_alone(stores, tmp_path, damaged):
    store = await stores()
    await write(store, [1, 2], range(100))
    await delete(store, [1])
    await stores(None)
    [name] = (name for name in files_with(tmp_path, tag(1)) if name.endswith(".sst"))
    flip(table := tmp_path / "store" / "rocksdb" / name, table.read_bytes().index(entry(1, damaged, 1000)))
    store = await stores()
    with pytest.raises(StoreFailed, match="cannot be rewritten"):
        await rewrite(store)
    killed = crash_copy(tmp_path / "store", tmp_path / "killed")
    with pytest.raises(Exception, match="Corruption"):
        await stores(None)
    store = await stores(killed)
    assert (store.incomplete, store.usage().stuck_bytes) == ("", 100 * 1016)
    await write(store, [3, 4], range(100))
    await delete(store, [3])
    with pytest.raises(StillOnDisk, match="cannot be rewritten"):
        await store.purge(lambda: NO_GARBAGE, everything=True)
    assert files_with(killed, tag(3)) == []
    assert [await is_whole(store, ledger_id, 100) for ledger_id in (2, 4)] == [True, True]


@pytest.mark.parametrize(("former", "is_read"), [(False, True), (True, True), (True, False)])
async def test_a_table_that_is_known_to_be_damaged_fails_no_deletion(stores, tmp_path, former, is_read):
    store, folder = await stores(allows_downgrade=former), tmp_path / "store"
    await write(store, range(1, 8), range(20))
    await stores()
    await stores(None)
    [name] = (name for name in files_with(tmp_path, tag(6)) if name.endswith(".sst"))
    flip(table := folder / "rocksdb" / name, table.read_bytes().index(entry(6, 1, 1000)))
    store = await stores()
    if is_read:
        [found] = await store.read([EntryQuery(6, 0, 19, 1 << 20)])
        assert Damaged in map(type, found.values)
    else:
        await commit(store, GroupWrites(deleted=[1]))
        with pytest.raises(StoreFailed, match="Corruption"):
            await store.reclaim([1])
        folder = crash_copy(folder, tmp_path / "killed")
        with pytest.raises(Exception, match="Corruption"):
            await stores(None)
        store = await stores(folder)
    for ledger_id in range(2, 6):
        assert store.usage().damaged_tables == 1
        await commit(store, GroupWrites(deleted=[ledger_id]))
        await store.reclaim([ledger_id])
        with pytest.raises(StillOnDisk, match="drain the bookie"):
            await store.purge(lambda: NO_GARBAGE, everything=True)
        store = await stores(folder)
    assert await is_whole(store, 7, 20)


async def test_a_power_cut_before_the_first_group_reaches_the_side_file_is_no_loss(stores, tmp_path):
    store, side_file = await stores(), tmp_path / "store" / "last-group"
    created = side_file.read_bytes()
    await write(store, [1], [0])
    await stores(None)
    side_file.write_bytes(created)
    assert not (await stores()).incomplete


async def test_an_add_to_a_new_ledger_does_not_wait_for_slow_reads(stores, monkeypatch):
    store, disk = await stores(), threading.Event()
    monkeypatch.setattr(store._reader, "read", lambda queries: disk.wait() and [])
    reads = asyncio.gather(*(store.read([]) for _ in range(8)))
    await asyncio.sleep(0)
    try:
        await asyncio.wait_for(store.load([1]), 20)
    finally:
        disk.set()
        monkeypatch.undo()
    await reads


@pytest.mark.parametrize("former", [False, True])
async def test_a_damaged_blob_is_dropped_unread_once_its_entry_is_healed(stores, tmp_path, former):
    store = await stores(allows_downgrade=former)
    await write(store, [1, 2], range(10), 16_000)
    store = await stores()
    [blobs] = (tmp_path / "store").rglob("*.blob")
    flip(blobs, blobs.read_bytes().index(entry(2, 5, 16_000)) + 100)
    [damaged] = await store.read([EntryQuery(2, 5, 5, 1)])
    assert isinstance(damaged.values[0], Damaged)
    await commit(store, GroupWrites(entries=[(2, 5, entry(2, 5, 16_000))], healed=[(2, 5)]))
    await delete(store, [1])
    await store.purge(lambda: NO_GARBAGE, everything=True)
    assert not blobs.exists()
    assert await is_whole(store, 2, 10, 16_000)


@pytest.fixture
def small_disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=160m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


@pytest.mark.system
async def test_thin_garbage_is_freed_on_a_nearly_full_disk(small_disk, stores):
    store, gauge = await stores(), gauge_of(small_disk)
    await write(store, range(1, 11), range(600), 10_000)
    store = await stores()
    with (small_disk / "other").open("wb") as other:
        os.posix_fallocate(other.fileno(), 0, gauge().free_bytes - (12 << 20))
    await delete(store, [1])
    before = store.usage().stored_bytes
    while await store.rewrite(rewrite_goal(store.usage(), gauge(), 0)):
        pass
    assert before - store.usage().stored_bytes > 4_000_000
    assert await is_whole(store, 2, 600, 10_000)


async def test_a_read_of_large_entries_loads_none_that_it_cannot_return(stores, monkeypatch):
    store = await stores()
    await write(store, [1], range(4), 100_000)
    loaded, values = [], StoreReader._values
    monkeypatch.setattr(StoreReader, "_values", lambda *given: loaded.append(values(*given)) or loaded[-1])
    [found] = await store.read([EntryQuery(1, 0, 3, 250_000)])
    assert len(found.values) == sum(map(len, loaded)) == 2


@pytest.mark.slow
async def test_a_compaction_finds_the_table_of_the_flush_before_it(stores):
    """Flushes of other families wake the caller early. On a busy machine, that affects one round in a few hundred."""
    store = await stores()
    family, others = store._writer.generations.families[1], [store._database.families[n] for n in ("meta", "ledgers")]
    for number in range(150):
        for other in others[: number % 3]:
            other.delete(b"absent")
            other.flush(False)
        family[b"key"] = b""
        families.flush(family)
        families.compact(family, b"a", b"z")
        assert families.level_0_tables(family) == 0
