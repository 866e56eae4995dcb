"""The scrub finds damaged and missing entries, and they are copied from the other members."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from magnetar.metadata.model.records import CopyReason
from magnetar.metadata.store import Put
from magnetar.repair import scrub
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.scrub import Scrubber, ScrubResult
from testing.repair_world import RepairWorld, closed_ledger


class Notes:
    """What the bookie noted: the ledgers that had a copy task when all its gaps were known."""

    def __init__(self, world: RepairWorld) -> None:
        self._world = world
        self.tasks: list[set[int]] = []

    async def __call__(self) -> bool:
        self.tasks.append({task.ledger_id for task in await self._world.tasks()})
        return True


def scrubber(
    world: RepairWorld, name: str, *, unknown_below: int = 0, note_gaps: Callable[[], Awaitable[bool]] | None = None
) -> Scrubber:
    return Scrubber(
        name,
        world.local(name),
        world.replicators[name],
        world.store,
        world.keyspace,
        RepairMetrics.of(world.registry),
        unknown_below=unknown_below,
        note_gaps=note_gaps or Notes(world),
        now_us=lambda: world.now_us,
        stored=world.bookies[name].scrub_position,
    )


async def test_damage_and_holes_become_a_task_and_are_repaired(world: RepairWorld) -> None:
    await world.start("abc")
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c"))), missing={"b": [40, 41]})
    await world.put_ledger(closed_ledger(6, 60, (0, ("a", "b", "c"))))
    store: Any = world.entries["b"]
    rotten = bytearray(store._written.entries[5][7])
    rotten[-1] ^= 1
    store._written.entries[5][7] = bytes(rotten)
    assert await scrubber(world, "b").scrub() == 1
    await world.until_no_tasks()
    await world.check_complete(5)
    assert await scrubber(world, "b").scrub() == 0


async def test_the_first_finding_raises_a_counter_that_was_there(world: RepairWorld) -> None:
    await world.start("a")
    scrubber(world, "a")
    assert world.registry.get_sample_value("magnetar_repair_scrub_findings_total", {"bookie": "a"}) == 0


async def test_what_is_whole_makes_no_task(world: RepairWorld) -> None:
    await world.start("abcd")
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c")), (30, ("a", "d", "c"))))
    await world.put_ledger(closed_ledger(6, 60, (0, ("a", "b", "c", "d")), write=2))
    for name in "abcd":
        assert await scrubber(world, name).scrub() == 0
    assert await world.tasks() == []


async def test_a_ledger_that_has_a_task_gets_no_other(world: RepairWorld) -> None:
    await world.start("abcd", replicate=False)
    for name in "bd":
        world.start_replicator(name)
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c"))), missing={"b": [3]})
    world.cut |= {"a", "b", "c"}
    await world.put_task(5, "b", "d", CopyReason.DRAINING)
    await scrubber(world, "b").scrub()
    assert [(task.replica_slot, task.target) for task in await world.tasks()] == [("b", "d")]


async def test_a_bookie_that_lost_its_data_is_restored(world: RepairWorld) -> None:
    await world.start("abc")
    lost = {"b": range(60)}
    for ledger_id in range(5, 9):
        await world.put_ledger(closed_ledger(ledger_id, 60, (0, ("a", "b", "c"))), missing=lost)
    notes = Notes(world)
    reborn = scrubber(world, "b", unknown_below=100, note_gaps=notes)
    reborn.start()

    await world.until(lambda: notes.tasks, "all of it was looked at")
    await world.until_no_tasks()
    await reborn.stop()
    for ledger_id in range(5, 9):
        await world.check_complete(ledger_id)


async def test_gaps_are_known_when_older_ledgers_were_closed_and_each_gap_has_a_task(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "UNSETTLED_EVERY_S", 0.01)
    await world.start("abc")
    lost = {"b": range(60)}
    # The owner of ledger 5 knows of the last entries only. Ledgers 6 and 100 are open; 100 is newer than the loss.
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c"))), missing=lost)
    world.cut |= {"a", "c"}
    await world.put_task(5, "b", "b", CopyReason.UNREPLICATED, first=50, last=59)
    await world.store.txn([], [Put(world.keyspace.index("b", ledger_id), b"") for ledger_id in (6, 100)])
    notes = Notes(world)
    reborn = scrubber(world, "b", unknown_below=100, note_gaps=notes)
    looked_at: list[int] = []
    scrub_ledger = reborn._scrub_ledger

    async def observed(ledger_id: int) -> ScrubResult:
        looked_at.append(ledger_id)
        return await scrub_ledger(ledger_id)

    monkeypatch.setattr(reborn, "_scrub_ledger", observed)
    reborn.start()
    await world.until(lambda: looked_at.count(6) == 3, "the unsettled ledgers were looked at again")
    assert (notes.tasks, looked_at.count(5) >= 2, looked_at.count(100)) == ([], True, 1)
    world.cut.clear()
    await world.put_ledger(closed_ledger(6, 60, (0, ("a", "b", "c"))), missing=lost)
    await world.until(lambda: notes.tasks, "both are settled")
    await world.until_no_tasks()
    await reborn.stop()
    for ledger_id in (5, 6):
        await world.check_complete(ledger_id)


async def test_a_scrub_goes_on_where_the_metadata_store_was_silent(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With terabytes it takes days: if it began again each time, the last ledgers would never have their turn."""
    monkeypatch.setattr(scrub, "GROUP_MAX", 1)
    monkeypatch.setattr(scrub, "RETRY_S", 0.01)
    await world.start("a")
    for ledger_id in (5, 6, 7):
        await world.put_ledger(closed_ledger(ledger_id, 3, (0, ("a",)), write=1))
    notes = Notes(world)
    reborn = scrubber(world, "a", unknown_below=100, note_gaps=notes)
    looked_at: list[int] = []
    scrub_ledger = reborn._scrub_ledger

    async def observed(ledger_id: int) -> ScrubResult:
        looked_at.append(ledger_id)
        return await scrub_ledger(ledger_id)

    monkeypatch.setattr(reborn, "_scrub_ledger", observed)
    world.store.silent_keys[world.keyspace.ledger(6)] = 1
    reborn.start()
    await world.until(lambda: notes.tasks, "all of it was looked at")
    await reborn.stop()
    assert looked_at == [5, 6, 6, 7]


async def test_a_pass_that_is_asked_for_is_whole_although_another_one_was_interrupted(world: RepairWorld) -> None:
    await world.start("abc")
    for ledger_id in (6, 7):
        await world.put_ledger(closed_ledger(ledger_id, 60, (0, ("a", "b", "c"))))
    reborn = scrubber(world, "b", unknown_below=100)
    world.store.silent_keys[world.keyspace.ledger(7)] = 1
    reborn.start()
    await world.until(lambda: not world.store.silent_keys[world.keyspace.ledger(7)], "the first pass is interrupted")
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c"))), missing={"b": [3]})
    assert await reborn.scrub() == 1
    await reborn.stop()


async def test_a_ledger_that_stays_open_does_not_keep_others_from_being_checked(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can wait for days until an operator accepts a loss."""
    monkeypatch.setattr(scrub, "PASS_EVERY_S", 0.05)
    await world.start("abc")
    await world.store.txn([], [Put(world.keyspace.index("b", 6), b"")])
    notes = Notes(world)
    reborn = scrubber(world, "b", unknown_below=100, note_gaps=notes)
    passed = asyncio.Event()
    finish = reborn._finish

    async def observed(current: Any) -> None:
        await finish(current)
        passed.set()

    monkeypatch.setattr(reborn, "_finish", observed)
    reborn.start()
    await passed.wait()
    await world.put_ledger(closed_ledger(5, 60, (0, ("a", "b", "c"))), missing={"b": [3]})

    async def is_complete() -> bool:
        return None not in (await world.copies(await world.record(5)))["b"]

    await world.until(is_complete, "the next pass found what is missing")
    assert notes.tasks == []
    await reborn.stop()


@pytest.mark.parametrize(("unknown_below", "after_restart"), [(0, [7, 8]), (100, [5, 6, 7, 8])])
async def test_a_pass_continues_after_a_restart_unless_the_store_is_incomplete(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch, unknown_below: int, after_restart: list[int]
) -> None:
    monkeypatch.setattr(scrub, "FIRST_PASS_AFTER_S", 0)
    monkeypatch.setattr(scrub, "SAVE_EVERY_S", 0)
    await world.start("a")
    for ledger_id in (5, 6, 7, 8):
        await world.put_ledger(closed_ledger(ledger_id, 3, (0, ("a",)), write=1))
    first = scrubber(world, "a")
    world.store.silent_keys[world.keyspace.ledger(7)] = 1
    first.start()
    await world.until(lambda: not world.store.silent_keys[world.keyspace.ledger(7)], "the pass is interrupted")
    await first.stop()
    await world.stop_bookie("a")
    await world.add_bookie("a")
    second, looked_at = scrubber(world, "a", unknown_below=unknown_below), list[int]()
    scrub_ledger = second._scrub_ledger

    async def observed(ledger_id: int) -> ScrubResult:
        looked_at.append(ledger_id)
        return await scrub_ledger(ledger_id)

    monkeypatch.setattr(second, "_scrub_ledger", observed)
    second.start()
    ended = partial(world.registry.get_sample_value, "magnetar_repair_last_scrub_timestamp_seconds", {"bookie": "a"})
    await world.until(ended, "the pass has ended")
    await second.stop()
    assert looked_at == after_restart
    assert world.bookies["a"].scrub_position.load() == 0
