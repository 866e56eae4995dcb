"""After a bookie is lost, is drained or returns, all ledgers are complete again, without needless copies."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from structlog.testing import capture_logs

from magnetar.catalog.placement import read_promises
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import encode_cookie, encode_counter
from magnetar.metadata.model.keyspace import COUNTER_LEDGER
from magnetar.metadata.model.records import VACANT, Cookie, CopyClaim, CopyReason, RepairSettings
from magnetar.metadata.store import Delete, MetadataUnavailable, Put, RangeResult
from magnetar.repair.audit_task import LOST
from testing.faulty_store import FaultyStore, before
from testing.repair_world import RepairWorld, closed_ledger

LEDGERS = range(5, 12)


async def some_ledgers(world: RepairWorld) -> None:
    for ledger_id in LEDGERS:
        await world.put_ledger(closed_ledger(ledger_id, 30, (0, ("a", "b", "c"))))


async def members(world: RepairWorld) -> set[frozenset[str]]:
    found = [await world.record(ledger_id) for ledger_id in LEDGERS]
    return {record.roles() for record in found if record is not None}


async def test_a_bookie_lost_for_the_delay_is_replaced_everywhere(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.start_auditor()
    await world.stop_bookie("a")

    async def waited_for() -> bool:
        return await world.losses() == {"a": False}

    await world.until(waited_for, "the loss is on record")
    world.pass_time(59)
    assert await members(world) == {frozenset("abc")}
    world.pass_time(2)

    async def moved() -> bool:
        return await members(world) == {frozenset("bcd")}

    await world.until(moved, "all is copied")
    await world.until_no_tasks()
    assert await world.losses() == {"a": True}
    for ledger_id in LEDGERS:
        await world.check_complete(ledger_id)


async def test_a_bookie_that_returns_within_the_delay_changes_nothing(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.start_auditor()
    await world.stop_bookie("a")

    async def lost() -> bool:
        return await world.losses() == {"a": False}

    await world.until(lost, "the loss is on record")
    await world.add_bookie("a")

    async def found() -> bool:
        return await world.losses() == {}

    await world.until(found, "the loss is off the record")
    world.pass_time(100)
    assert await world.tasks() == []
    assert await members(world) == {frozenset("abc")}


async def test_a_bookie_that_starts_is_no_reason_for_a_warning(world: RepairWorld) -> None:
    await world.start("abcd")
    world.start_auditor()
    with capture_logs() as logs:
        await world.stop_bookie("a")

        async def lost() -> bool:
            return await world.losses() == {"a": False}

        await world.until(lost, "the loss is on record")
        assert [log["event"] for log in logs if log["log_level"] == "warning"] == []
        world.pass_time(5)
        assert [log["event"] for log in logs if log["log_level"] == "warning"] == []
        world.pass_time(6)

        async def named() -> bool:
            return [log["event"] for log in logs if log.get("bookie") == "a"] == [LOST]

        await world.until(named, "the log names it")


@pytest.mark.slow
async def test_the_return_of_a_bookie_ends_unfinished_copies(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.cut |= {"a", "b", "c"}
    world.start_auditor()
    await world.stop_bookie("a")

    async def lost() -> bool:
        return bool(await world.losses())

    await world.until(lost, "the loss is on record")
    world.pass_time(61)

    async def claimed() -> bool:
        return frozenset("abcd") in await members(world)

    await world.until(claimed, "a copy is claimed")
    await world.add_bookie("a")
    await world.until_no_tasks()
    assert await members(world) == {frozenset("abc")}, "no claim is left"


async def test_ledgers_that_could_be_in_more_racks_are_counted(world: RepairWorld) -> None:
    await world.directory.start()
    for name, rack in {"a": "r1", "b": "r1", "c": "r2", "d": "r3"}.items():
        await world.add_bookie(name, rack=rack)
    for ledger_id, bookies in enumerate((("a", "b", "c"), ("b", "c", "d"), ("a", "b", "d")), 5):
        await world.put_ledger(closed_ledger(ledger_id, 3, (0, bookies)))
    world.start_auditor()

    def counted() -> bool:
        return world.registry.get_sample_value("magnetar_repair_ledgers_lacking_racks") == 2

    await world.until(counted, "two ledgers have two copies in the first rack")


async def test_ledgers_that_a_bookie_may_lack_are_counted(world: RepairWorld) -> None:
    await world.start("abc", replicate=False)
    await some_ledgers(world)
    await world.store.txn([], [Put(world.keyspace.counter(COUNTER_LEDGER), encode_counter(max(LEDGERS)))])
    await world.lose_disk("b")
    world.start_auditor()

    def count() -> float | None:
        return world.registry.get_sample_value("magnetar_repair_under_replicated_ledgers")

    await world.until(lambda: count() == len(LEDGERS) - 1, "only the newest was created after the loss")
    await world.bookies["b"].note_gaps()
    await world.until(lambda: count() == 0, "what it lacks is known")


async def test_a_second_loss_is_repaired_at_once(world: RepairWorld) -> None:
    await world.start("abcde")
    await some_ledgers(world)
    world.start_auditor()
    await world.stop_bookie("a")
    await world.stop_bookie("b")

    async def moved() -> bool:
        return await members(world) == {frozenset("cde")}

    await world.until(moved, "both are replaced")
    await world.until_no_tasks()
    for ledger_id in LEDGERS:
        await world.check_complete(ledger_id)


async def test_a_drained_bookie_is_emptied_while_it_serves_and_gets_no_new_ledgers(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.cut |= {"b", "c"}
    world.start_auditor()
    await world.drain("a")
    await world.until_no_tasks()

    async def moved() -> bool:
        return await members(world) == {frozenset("bcd")}

    await world.until(moved, "all is copied, and only from the drained one")
    await world.until_no_tasks()
    states = {bookie.bookie_id: bookie.state.name for bookie in world.directory.registered()}
    assert states == {"a": "DRAINING", "b": "WRITABLE", "c": "WRITABLE", "d": "WRITABLE"}
    await world.undrain("a")

    def writable() -> bool:
        return all(bookie.state.name == "WRITABLE" for bookie in world.directory.registered())

    await world.until(writable, "it accepts ledgers again")


async def test_undraining_ends_the_copies_that_are_not_finished(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.cut |= {"a", "b", "c"}
    world.start_auditor()
    await world.drain("a")

    async def claimed() -> bool:
        return frozenset("abcd") in await members(world)

    await world.until(claimed, "a copy is claimed")
    await world.undrain("a")
    await world.until_no_tasks()
    assert await members(world) == {frozenset("abc")}


@pytest.mark.slow
async def test_a_target_that_dies_is_replaced_and_its_claim_removed(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    world.cut |= {"b", "c"}
    world.start_auditor()
    await world.stop_bookie("a")

    async def lost() -> bool:
        return bool(await world.losses())

    await world.until(lost, "the loss is on record")
    world.pass_time(61)

    async def claimed() -> bool:
        return frozenset("abcd") in await members(world)

    await world.until(claimed, "a copy is claimed")
    await world.stop_bookie("d")
    await world.add_bookie("e")

    async def both_lost() -> bool:
        return "d" in await world.losses()

    await world.until(both_lost, "the target is lost too")
    world.pass_time(61)
    world.cut.clear()

    async def moved() -> bool:
        return await members(world) == {frozenset("bce")}

    await world.until(moved, "another target has it all")
    await world.until_no_tasks()
    for ledger_id in LEDGERS:
        await world.check_complete(ledger_id)


async def test_while_repair_is_switched_off_no_copy_starts(world: RepairWorld) -> None:
    await world.start("abcd")
    await some_ledgers(world)
    await world.set_repair(RepairSettings(enabled=False))
    world.start_auditor()
    await world.stop_bookie("a")

    async def lost() -> bool:
        return bool(await world.losses())

    await world.until(lost, "the loss is on record")
    world.pass_time(1_000)
    await world.drain("b")

    def draining() -> bool:
        return any(bookie.state.name == "DRAINING" for bookie in world.directory.registered())

    await world.until(draining, "a pass has seen the drain")
    assert await world.tasks() == []
    assert await world.losses() == {"a": False}
    await world.set_repair(RepairSettings())

    async def begun() -> bool:
        return frozenset("abc") not in await members(world)

    await world.until(begun, "repair continues")


@pytest.mark.slow
async def test_the_sweep_finds_what_no_change_has_shown(world: RepairWorld) -> None:
    await world.start("abcd")
    await world.put_ledger(closed_ledger(5, 30, (0, ("a", VACANT, "c"))))
    await world.put_ledger(closed_ledger(6, 30, (0, ("a", "gone", "c"))))
    claimed = closed_ledger(7, 30, (0, ("a", "b", "c")))
    await world.put_ledger(claimed)
    await world.put_record(_claimed(claimed, "d"))
    await world.put_task(99, "a", "")
    world.start_auditor()

    async def whole() -> bool:
        roles = [record.roles() for i in (5, 6, 7) if (record := await world.record(i)) is not None]
        return all(len(names) == 3 and "gone" not in names for names in roles) and roles[2] == set("abc")

    await world.until(whole, "all are whole")
    await world.until_no_tasks()
    for ledger_id in (5, 6, 7):
        await world.check_complete(ledger_id)


def _claimed(record: Any, target: str) -> Any:
    return replace(record, copy=CopyClaim(target, "a", b"stray"))


async def test_nothing_is_concluded_from_a_listing_that_is_cut_off(world: RepairWorld) -> None:
    """A bookie without a session is lost. A store that returns only some of the sessions must not cause that."""
    await world.start("abcd")
    await some_ledgers(world)
    auditor = world.start_auditor()
    await world.until(lambda: auditor._election.leader, "it is elected")
    cut = CutOff(world.store, world.keyspace.bookies_prefix())
    auditor._records = ClusterRecords(cut, world.keyspace)  # type: ignore[arg-type]
    for tries in (2, 4):
        world.pass_time(1_000)
        await world.until(lambda tries=tries: cut.asked >= tries, "it has tried")
    assert await world.losses() == {}
    assert await world.tasks() == []


class CutOff:
    """Fails after the first, short page of a prefix."""

    def __init__(self, store: Any, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self.asked = 0
        self.get, self.txn = store.get, store.txn

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        if prefix != self._prefix:
            return await self._store.range(prefix, after=after, limit=limit)  # type: ignore[no-any-return]
        self.asked += 1
        if after:
            raise MetadataUnavailable("no answer")
        found = await self._store.range(prefix, limit=1)
        return RangeResult(found.items, found.revision, more=True)


async def test_an_auditor_of_an_earlier_term_changes_nothing(world: RepairWorld) -> None:
    """It is suspended during a pass, its term ends, and then it sends what it had decided."""
    await world.start("abcd")
    await some_ledgers(world)
    old = world.start_auditor("old")
    await world.until(lambda: old._election.leader, "it is elected")
    key = world.keyspace.election("auditor")

    async def end_term() -> None:
        if await world.store.get(key) is not None:
            await world.store.txn([], [Delete(key)])
            await world.store.txn([], [Put(key, b"another")])

    paused = FaultyStore(world.store)
    paused.fault_of = lambda _: before(end_term)
    old._store = paused
    await world.drain("a")
    await world.until(lambda: paused.refused, "it sent what it had decided")
    assert paused.applied == 0


async def test_a_term_that_ends_just_before_a_pass_leaves_no_watch_behind(world: RepairWorld) -> None:
    """After a process was suspended, the auditor's lease and its wait for the next pass end at the same moment."""

    def watches() -> set[asyncio.Task]:
        return {task for task in asyncio.all_tasks() if task.get_name().startswith("follow ")}

    await world.start("abc", replicate=False)
    others, waiting = watches(), asyncio.Event()
    auditor = world.start_auditor()

    async def suspended(_due_us: int | None) -> None:
        waiting.set()
        await auditor._election._lease.wait_lost()

    auditor._wait_for_changes = suspended
    await waiting.wait()
    first_term = watches() - others
    assert first_term
    waiting.clear()
    await auditor._election._lease.revoke()
    await waiting.wait()
    assert [task.get_name() for task in first_term if not task.done()] == []


async def test_no_task_is_created_for_a_bookie_that_has_just_registered(world: RepairWorld) -> None:
    """The auditor read that it was lost; the transaction compares that it still is."""
    await world.start("abcd", replicate=False)
    await some_ledgers(world)
    auditor = world.start_auditor()
    await world.until(lambda: auditor._election.leader, "it is elected")
    cluster, _ = await auditor._read_cluster()
    compares = auditor._because(cluster, "a", CopyReason.LOST)
    assert not (await world.store.txn(compares, [])).succeeded
    cookie = Cookie("x", "i", "c", "d")
    compares = auditor._because(cluster, "x", CopyReason.LOST)
    assert (await world.store.txn(compares, [])).succeeded
    await world.store.txn([], [Put(world.keyspace.cookie("x"), encode_cookie(cookie))])
    assert not (await world.store.txn(compares, [])).succeeded, "it has appeared since the read"


@pytest.mark.parametrize("lost", ["a", "ab"])
async def test_repair_begins_with_the_ledgers_that_have_the_fewest_copies_left(world, monkeypatch, lost) -> None:
    monkeypatch.setattr("magnetar.repair.audit.TASKS_MAX", 1)
    await world.start("abcde", replicate=False)
    for ledger_id in range(1, 41):
        await world.put_ledger(closed_ledger(ledger_id, 2, (0, ("a", "c", "d"))))
    await world.put_ledger(closed_ledger(41, 2, (0, (*lost, "c"))))
    auditor = world.start_auditor()
    await world.until(lambda: auditor._swept_at, "the first sweep has ended")
    for name in lost:
        await world.stop_bookie(name)

    async def are_lost() -> bool:
        return (await world.losses()).keys() == set(lost)

    await world.until(are_lost, "the losses are on record")
    world.pass_time(61)
    await world.until(world.tasks, "repair has begun")
    assert 41 in {task.ledger_id for task in await world.tasks()}
    assert len(await world.tasks()) < 40


async def test_a_damaged_topic_record_does_not_keep_a_sweep_from_filling_vacant_slots(world, monkeypatch) -> None:
    monkeypatch.setattr("magnetar.repair.replicator.UNREPLICATED_DELAY_US", 0)
    await world.start("abc")
    await world.put_ledger(closed_ledger(1, 30, (0, ("a", "b", VACANT))))
    await world.store.txn([], [Put(world.keyspace.topics_prefix() + "public/default/damaged", b"\xff")])
    world.start_auditor()._promises = lambda: read_promises(world.store, world.keyspace)

    async def is_filled() -> bool:
        return (await world.record(1)).bookies() == set("abc")

    await world.until(is_filled, "the vacant slot is filled")
