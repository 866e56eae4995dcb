"""The copy of one ledger, whose chunks are fetched, stored and read back at the same time."""

import asyncio
import random

import pytest

from magnetar.bookie.storage.generations.runs import COPIES, family_of
from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddStatus,
    Copies,
    EntryOutcome,
    EntryReply,
    LacQuery,
    ReadResult,
)
from magnetar.metadata.model.records import CopyReason, CopyTask
from magnetar.repair import copying_task
from magnetar.repair.chunk_writer import ChunkWriter
from magnetar.repair.copying import CopyStalled
from magnetar.repair.copying_task import CopyingTask
from testing import repair_world
from testing.repair_world import closed_ledger, envelopes

CHUNK_BYTES = 5000


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(copying_task, "CHUNK_BYTES_MIN", CHUNK_BYTES)
    monkeypatch.setattr(copying_task, "CHUNK_BYTES_MAX", CHUNK_BYTES)


class Target:
    """A real bookie whose adds can be held back, and whose responses to reads can be changed."""

    def __init__(self, bookie):
        self.bookie, self.added, self.is_open = bookie, [], asyncio.Event()
        self.change = lambda _group, result: result
        self.is_open.set()

    def add(self, group):
        self.added.append(group)
        return asyncio.ensure_future(self._add(group))

    async def _add(self, group):
        await self.is_open.wait()
        return await self.bookie.add(group)

    async def read(self, group):
        return self.change(group, await self.bookie.read(group))


async def prepared(world, entries=200):
    await world.start("abcd", replicate=False)
    record, target = closed_ledger(5, entries, (0, ("a", "b", "c"))), Target(world.local("d"))
    await world.put_ledger(record)

    async def pace(_entries, _size_bytes):
        pass

    task, writer = CopyTask(5, "a", "d", CopyReason.LOST), ChunkWriter(Priority())
    return record, target, CopyingTask(record, task, target, world.directory, writer, lambda: 1e9, pace, lambda: True)


@pytest.mark.parametrize("seed", range(8))
async def test_a_copy_adds_exactly_the_entries_that_the_target_lacks(world, seed):
    draw = random.Random(seed)
    await world.start("abcd", rocksdb=seed < 2)
    count, bookies = draw.choice([1, 30, 1024, 2500]), ("a", "b", "c")
    record = closed_ledger(5, count, (0, bookies), write=2 if seed % 4 == 3 and count < 2000 else 3)
    starts = draw.sample(range(count), min(count, 4))
    lacking = {entry_id for start in starts for entry_id in range(start, start + draw.choice([1, 20, 1500]))}
    await world.put_ledger(record, {"b": lacking})
    before = sum(entry is None for entry in (await world.copies(record))["b"])
    await world.put_task(5, "b", "b", CopyReason.UNREPLICATED)
    await world.until_no_tasks()
    await world.check_complete(5)
    after = sum(entry is None for entry in (await world.copies(record))["b"])
    labels = {"bookie": "b", "reason": "unreplicated"}
    assert (world.registry.get_sample_value("magnetar_repair_copied_entries_total", labels) or 0) == before - after


async def test_one_further_chunk_is_fetched_while_a_chunk_is_stored(world):
    record, target, copy = await prepared(world)
    fetch, fetched = copy._fetch, []

    async def counted(*arguments):
        fetched.append(await fetch(*arguments))
        return fetched[-1]

    copy._fetch = counted
    target.is_open.clear()
    running = asyncio.create_task(copy.run())
    await world.until(lambda: len(fetched) > 1, "the next fetch")
    assert (len(fetched), len(target.added)) == (2, 1)
    target.is_open.set()
    await running
    assert [entry for group in target.added for entry in group.entries] == envelopes(record)


@pytest.mark.parametrize("entry_id", [0, 100, 199])
@pytest.mark.parametrize("fault", ["other checksum", "unknown"])
async def test_a_copy_fails_if_any_chunk_cannot_be_read_back(world, entry_id, fault):
    _, target, copy = await prepared(world)

    def change(group, result):
        responses, at = list(result.responses), entry_id - group.first_entry
        if not 0 <= at < len(responses) or responses[at].entry is None:
            return result
        if fault == "unknown":
            return ReadResult((*responses[:at], EntryReply(EntryOutcome.UNKNOWN), *responses[at + 1 :]))
        headers = list(result.entries)
        headers[at] = headers[at][:-4] + b"else"
        return ReadResult(Copies(headers))

    target.change = change
    with pytest.raises(CopyStalled, match=f"entry=`{entry_id}`"):
        await copy.run()


async def test_a_cancelled_copy_leaves_no_task_behind(world):
    _, target, copy = await prepared(world)
    target.is_open.clear()
    running = asyncio.create_task(copy.run())
    await world.until(lambda: target.added, "the first add")
    running.cancel()
    await asyncio.wait([running])
    assert not [task for task in asyncio.all_tasks() if task.get_coro().cr_code.co_filename == copying_task.__file__]


@pytest.mark.parametrize(("is_live", "together"), [(True, 4), (False, 8)])
async def test_small_chunks_that_wait_together_are_added_together_up_to_the_size_of_a_chunk(
    world, monkeypatch, is_live, together
):
    monkeypatch.setattr(Priority, "has_live_traffic", is_live)
    monkeypatch.setattr("magnetar.ledger.priority.WAIT_MAX_S", 3600)
    await world.start("d", replicate=False)
    target = Target(world.local("d"))
    writer, records = ChunkWriter(Priority()), [closed_ledger(n, 1, (0, ("d",))) for n in range(10, 30)]
    groups = [AddGroup(one.ledger_id, one.epoch, one.token, tuple(envelopes(one)), True) for one in records]
    target.is_open.clear()
    adds = [asyncio.create_task(writer.add(target, group, 4 * len(group.entries[0]))) for group in groups]
    await world.until(lambda: target.added, "the first add")
    adds.pop(2).cancel()
    held, target.is_open = target.is_open, asyncio.Event()
    held.set()
    await world.until(lambda: len(target.added) > 1, "the next adds")
    assert [group.ledger_id for group in target.added] == [10, 11, *range(13, 12 + together)]
    target.is_open.set()
    assert {result.status for result in await asyncio.gather(*adds)} == {AddStatus.OK}
    assert len(target.added) == 19


@pytest.fixture
async def large(world, monkeypatch):
    """A ledger of 2.8 MB, and bookies on real disks whose tables hold 2 MiB."""
    monkeypatch.setattr(copying_task, "CHUNK_BYTES_MIN", 100_000)
    monkeypatch.setattr(repair_world, "payload", lambda _, entry_id: b"<entry %4d>" % entry_id * 500)
    await world.start("abc")
    await world.add_bookie("d", rocksdb=True)
    await world.bookies["d"]._store.start_generations()
    record = closed_ledger(5, 500, (0, ("a", "b", "c")))
    await world.put_ledger(record)
    return record


def tables_of(world):
    extents = world.bookies["d"]._store._writer.generations.index.extents.sorted
    return [extent for extent in extents if family_of(extent.first) == COPIES]


@pytest.mark.parametrize("held", [(), range(50)])
async def test_large_entries_are_stored_as_tables_and_survive_a_restart(world, large, held):
    await world.add("d", large, envelopes(large)[: len(held)])
    await world.put_task(5, "a", "d")
    await world.until_no_tasks()
    assert [round(table.size_bytes / 1e6) for table in tables_of(world)] == [2]
    await world.stop_bookie("d")
    await world.add_bookie("d", rocksdb=True)
    assert (await world.check_complete(5)).bookies() == {"b", "c", "d"}


@pytest.mark.parametrize("obstacle", ["a later entry", "a failing write"])
async def test_a_copy_falls_back_to_ordinary_adds_if_the_target_takes_no_table(world, large, obstacle):
    store = world.bookies["d"]._store
    if obstacle == "a later entry":
        await world.add("d", large, envelopes(large)[-1:])
    else:
        store._writer.generations.tables._path = store._path / "missing" / "table"
    await world.put_task(5, "a", "d")
    await world.until_no_tasks()
    await world.check_complete(5)
    assert tables_of(world) == []
    assert not list(store._path.parent.glob("incoming*"))


async def test_a_table_passes_the_checks_of_an_ordinary_add(world, large):
    target, entries = world.local("d"), tuple(envelopes(large)[:100])
    good = AddGroup(5, large.epoch, large.token, entries[1:], recovery=True)
    await world.add("d", large, entries[:1])
    damaged = entries[50][:-1] + b"?"
    for bad in (
        good._replace(token=b"other"),
        good._replace(epoch=large.epoch - 1),
        good._replace(entries=entries),
        good._replace(entries=entries[1:50] + entries[51:]),
        good._replace(entries=(*entries[1:50], damaged, *entries[51:])),
    ):
        assert not await target.add_table(bad)
    world.bookies["d"].collector.collecting.add(5)
    assert not await target.add_table(good)
    world.bookies["d"].collector.collecting.clear()
    await world.set_free("d", 55 << 20)
    assert not await target.add_table(good)
    await world.set_free("d", 500 << 20)
    assert tables_of(world) == []
    leaving = asyncio.create_task(target.add_table(good))
    await asyncio.sleep(0)
    leaving.cancel()
    assert await target.add_table(good._replace(entries=tuple(envelopes(large)[100:])))
    assert (await world.copies(large))["d"] == envelopes(large)
    assert (await target.read_lac(LacQuery(5, large.epoch, large.token))).last_entry == 499


async def test_a_copy_reads_from_another_rack_only_what_its_own_rack_lacks(world, monkeypatch):
    await world.start("")
    for name, rack in zip("abcd", "xyzx", strict=True):
        await world.add_bookie(name, rack=rack, replicate=False)
    rpc, asked = world.directory.rpc, set()
    monkeypatch.setattr(world.directory, "rpc", lambda name: asked.add(name) or rpc(name))
    for ledger_id, lacking in (1, ()), (2, ()), (3, ()), (4, {7}):
        await world.put_ledger(record := closed_ledger(ledger_id, 20, (0, tuple("abc"))), {"a": lacking})
        task = CopyTask(ledger_id, "a", "d", CopyReason.DRAINING)
        limits = ChunkWriter(Priority()), lambda: 1e9, lambda *_: asyncio.sleep(0), lambda: True
        asked.clear()
        await CopyingTask(record, task, world.local("d"), world.directory, *limits).run()
        assert asked == ({"a", "b"} if lacking else {"a"})
