"""The copy of one ledger, whose chunks are fetched, stored and read back at the same time."""

from __future__ import annotations

import asyncio
import random

import pytest

from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddStatus, Copies, EntryOutcome, EntryReply, ReadResult
from magnetar.metadata.model.records import CopyReason, CopyTask
from magnetar.repair import copying_task
from magnetar.repair.chunk_writer import ChunkWriter
from magnetar.repair.copying import CopyStalled
from magnetar.repair.copying_task import CopyingTask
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
