"""Repair and rebalancing keep the rack limit of strict ledgers. The first letter of a bookie's name is its rack."""

from dataclasses import replace

import pytest

from magnetar.metadata.model.codec import encode_copy
from magnetar.metadata.model.records import BookieRegistration, CopyReason, CopyTask, LedgerRecord, RepairSettings
from magnetar.metadata.store import Put
from magnetar.repair import audit, audit_task
from magnetar.repair.rebalance.move_rules import objection
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from testing.repair_world import RepairWorld, closed_ledger


def ledger(ledger_id: int, *ensembles: str) -> LedgerRecord:
    fragments = [(5 * number, tuple(names.split())) for number, names in enumerate(ensembles)]
    return closed_ledger(ledger_id, 5 * len(ensembles), *fragments)


def strict(ledger_id: int, *ensembles: str) -> LedgerRecord:
    record = ledger(ledger_id, *ensembles)
    racks = tuple((name, name[0]) for name in sorted(record.bookies()))
    return replace(record, rack_members_max=record.ack_quorum - 1, racks=racks)


async def start(world: RepairWorld, names: str, *ledgers: LedgerRecord) -> None:
    await world.start(())
    await world.set_repair(RepairSettings(delay_s=0))
    for name in names.split():
        await world.add_bookie(name, rack=name[0])
    for record in ledgers:
        await world.put_ledger(record)


async def until_without(world: RepairWorld, ledger_id: int, bookie: str) -> LedgerRecord:
    async def is_replaced() -> bool:
        world.pass_time(0)
        return bookie not in (await world.record(ledger_id)).bookies()

    await world.until(is_replaced, f"{bookie} is replaced in ledger {ledger_id}")
    await world.check_complete(ledger_id)
    return await world.record(ledger_id)


async def test_each_fragment_is_repaired_in_a_rack_that_it_lacks(world: RepairWorld) -> None:
    await start(world, "a1 b1 b2 c1 d1 d2", strict(5, "a1 b1 c1", "a1 d1 c1", "a1 b2 c1", "a1 d2 c1"))
    await world.stop_bookie("a1")
    world.start_auditor()
    record = await until_without(world, 5, "a1")
    assert all({name[0] for name in fragment.bookies} == set("bcd") for fragment in record.fragments)
    assert dict(record.racks) == {name: name[0] for name in record.bookies()}


@pytest.mark.slow
@pytest.mark.parametrize("waiting", [strict(0, "a1 b1 c1"), ledger(0, "a1 a2 b1 c1")], ids=["strict", "wide"])
async def test_ledgers_without_a_possible_target_wait_and_do_not_block_other_repairs(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch, waiting: LedgerRecord
) -> None:
    monkeypatch.setattr(audit, "TASKS_MAX", 4)
    monkeypatch.setattr(audit, "BLOCKED_TASKS_MAX", 2)
    monkeypatch.setattr(audit_task, "POSTPONED_PER_PASS", 2)
    ledgers = [replace(waiting, ledger_id=ledger_id) for ledger_id in range(1, 9)]
    await start(world, "a1 a2 b1 c1", *ledgers, ledger(9, "a1 b1 c1"))
    await world.stop_bookie("c1")
    world.start_auditor()
    await until_without(world, 9, "c1")
    assert [await world.record(one.ledger_id) for one in ledgers] == ledgers
    await world.add_bookie("c2", rack="c")
    for one in ledgers:
        assert "c2" in (await until_without(world, one.ledger_id, "c1")).bookies()


def test_any_number_of_tasks_that_wait_for_a_rack_leaves_capacity_for_other_repairs() -> None:
    waiting = [CopyTask(n, "c1", "", CopyReason.LOST, last_entry=4, problem=audit.NO_RACK) for n in range(1, 2000)]
    assert audit.capacity_for(waiting) == audit.TASKS_MAX - audit.BLOCKED_TASKS_MAX


async def test_a_copy_is_not_claimed_in_the_rack_of_a_member_that_is_away(world: RepairWorld) -> None:
    record = strict(5, "a1 b1 c1")
    await start(world, "a1 a2 b1 c1", record)
    await world.stop_bookie("a1")
    task = CopyTask(5, "c1", "a2", CopyReason.DRAINING)
    await world.store.txn([], [Put(world.keyspace.copy(5, "c1"), encode_copy(task))])

    async def is_unassigned() -> bool:
        return await world.tasks() == [replace(task, target="")]

    await world.until(is_unassigned, "the target has refused the copy")
    assert await world.record(5) == record


def test_a_plan_neither_exceeds_the_limit_nor_uses_a_bookie_without_a_rack() -> None:
    names = ["a1", "a2", "a3", "b1", "b2", "-1"]
    snapshot = LedgerSnapshot(1, {name: BookieRegistration(name, "", name[0].strip("-")) for name in names}, {}, [], {})
    record = strict(5, "a1 a2 b1 b2")
    assert objection(snapshot, record, "a1", "a3") == ""
    assert "fewer racks" in objection(snapshot, record, "b1", "a3")
    assert "strict placement" in objection(replace(snapshot, draining={"b1"}), record, "b1", "a3")
    assert "strict placement" in objection(snapshot, record, "b1", "-1")
