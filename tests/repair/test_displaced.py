"""Copies that moved after the backup from which the metadata was restored: their records are corrected."""

import pytest

from magnetar.ledger.errors import RecoveryUndecided
from magnetar.ledger.loss_task import accept_loss
from magnetar.ledger.placement.promises import Promises
from magnetar.ledger.transport.bookie_directory import Unreachable
from magnetar.metadata.model.codec import encode_copy
from magnetar.metadata.model.records import CopyReason, CopyTask, Replicas
from magnetar.metadata.store import Put
from magnetar.repair.copying import NO_SOURCE
from magnetar.repair.displaced_copies import DisplacedCopies
from testing.repair_world import RepairWorld, closed_ledger, envelopes


def of_bookie(world: RepairWorld, name: str, *ledgers: int, found: set[int] | None = None) -> DisplacedCopies:
    """`found`: gets those that need not stay here."""
    return DisplacedCopies(
        name, world.local(name), world.replicators[name], world.directory, world.store, world.keyspace,
        lambda: ledgers, (set() if found is None else found).add, lambda: world.now_us,
    )  # fmt: skip


async def test_bookies_that_have_a_moved_ledger_replace_those_that_the_record_names(world: RepairWorld) -> None:
    await world.start("abcdef")
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    for name in "def":
        await world.add(name, record, envelopes(record))
    await world.put_record(record)
    for name in "def":
        await of_bookie(world, name, 5).offer()
        await world.until_no_tasks()
    corrected = await world.check_complete(5)
    assert corrected.roles() == {"d", "e", "f"}


async def test_a_bookie_that_has_its_copy_keeps_its_place(world: RepairWorld) -> None:
    await world.start("abcd")
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    await world.put_ledger(record)
    await world.add("d", record, envelopes(record))
    await of_bookie(world, "d", 5).offer()
    assert not await world.tasks()
    assert await world.record(5) == record


@pytest.mark.parametrize(("copies", "is_kept"), [(1, False), (3, True)])
async def test_a_copy_that_was_added_after_the_backup_is_kept_while_the_policy_needs_it(
    world: RepairWorld, copies: int, is_kept: bool
) -> None:
    async def promises() -> Promises:
        return Promises({1: Replicas(copies, copies, 1)})

    await world.start("ab")
    record, found = closed_ledger(5, 120, (0, ("a",))), set()
    await world.put_ledger(record)
    await world.add("b", record, envelopes(record))
    await DisplacedCopies(
        "b", world.local("b"), world.replicators["b"], world.directory, world.store, world.keyspace,
        lambda: [5], found.add, lambda: world.now_us, promises,
    ).offer()  # fmt: skip
    assert (not found) is is_kept


@pytest.mark.parametrize("running", ["abcd", "cd"])
async def test_copies_that_were_added_after_the_backup_are_listed_again(world: RepairWorld, running: str) -> None:
    """Readers then find them, also if the only listed bookie is already lost. Bookie d has only a part."""

    async def promises() -> Promises:
        return Promises({1: Replicas(3, 3, 2)})

    await world.start(running)
    record = closed_ledger(5, 120, (0, ("a",)))
    await world.put_record(record)
    for name in running:
        await world.add(name, record, envelopes(record)[: 50 if name == "d" else None])
    for name in reversed(running):
        await DisplacedCopies(
            name, world.local(name), world.replicators[name], world.directory, world.store, world.keyspace,
            lambda: [5], lambda _: pytest.fail("the copy is needed"), lambda: world.now_us, promises,
        ).offer()  # fmt: skip
        await world.until_no_tasks()
    corrected = await world.record(5)
    assert (corrected.roles(), corrected.ack_quorum) == ({"a", *running} - {"d"}, 2)


@pytest.mark.parametrize("running", ["b", "ab"])
async def test_a_member_that_is_lost_or_empty_is_not_asked_for_each_entry(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch, running: str
) -> None:
    await world.start(running)
    record, rpc, asked = closed_ledger(5, 120, (0, ("a",))), world.directory.rpc, []
    await world.add("b", record, envelopes(record))
    await world.put_record(record)
    monkeypatch.setattr(world.directory, "rpc", lambda name: asked.append(name) or rpc(name))
    await world.store.txn([], [Put(world.keyspace.copy(5, "a"), encode_copy(CopyTask(5, "a", "b", CopyReason.LOST)))])
    await world.until_no_tasks()
    assert (await world.record(5)).roles() == {"b"}
    assert 0 < asked.count("a") < 5


async def test_a_part_of_a_ledger_replaces_nothing(world: RepairWorld) -> None:
    await world.start("abcd")
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    await world.add("d", record, envelopes(record)[:50])
    await world.put_record(record)
    await of_bookie(world, "d", 5, 6).offer()
    assert not await world.tasks()


async def test_a_copy_is_needed_until_all_bookies_that_the_record_names_have_theirs(world: RepairWorld) -> None:
    await world.start("abcd")
    whole, cut_off = closed_ledger(5, 120, (0, ("a", "b", "c"))), closed_ledger(6, 120, (0, ("a", "b", "c")))
    await world.put_ledger(whole)
    for name in "ab":
        await world.add(name, cut_off, envelopes(cut_off))
    await world.put_record(cut_off)
    found: set[int] = set()
    await of_bookie(world, "d", 5, 6, found=found).offer()
    assert found == {5}


async def test_a_scrub_that_found_no_copy_does_not_keep_the_moved_one_out(world: RepairWorld) -> None:
    await world.start("abcd", replicate=False)
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    await world.add("d", record, envelopes(record))
    await world.put_record(record)
    stalled = [CopyTask(5, name, name, CopyReason.SCRUB, problem=NO_SOURCE) for name in "abc"]
    await world.store.txn([], [Put(world.keyspace.copy(5, task.replica_slot), encode_copy(task)) for task in stalled])
    world.start_replicator("d")
    await of_bookie(world, "d", 5).offer()

    async def is_corrected() -> bool:
        return "d" in (await world.record(5)).bookies()

    await world.until(is_corrected, "the record names the bookie that has the ledger")


async def test_no_entry_is_given_up_that_a_bookie_has_which_the_record_does_not_name(world: RepairWorld) -> None:
    await world.start("abcd", replicate=False)
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    await world.add("d", record, envelopes(record))
    await world.put_record(record)
    await accept_loss(record, world.directory, lambda *_: pytest.fail("nothing is lost"))
    await world.check_complete(5)


async def test_nothing_is_given_up_while_another_registered_bookie_does_not_answer(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.start("abcd", replicate=False)
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    await world.add("d", record, envelopes(record))
    await world.put_record(record)
    rpc = world.directory.rpc
    monkeypatch.setattr(world.directory, "rpc", lambda name: Unreachable(name) if name == "d" else rpc(name))
    with pytest.raises(RecoveryUndecided, match="may have entries does not respond") as undecided:
        await accept_loss(record, world.directory, lambda *_: pytest.fail("bookie d has all entries"))
    assert "d" in undecided.value.responses
    monkeypatch.undo()
    await accept_loss(record, world.directory, lambda *_: pytest.fail("nothing is lost"))
    await world.check_complete(5)


async def test_a_silent_bookie_does_not_matter_while_nothing_is_lost(
    world: RepairWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.start("abcd", replicate=False)
    record = closed_ledger(5, 12, (0, ("a", "b", "c")))
    await world.put_ledger(record)
    rpc = world.directory.rpc
    monkeypatch.setattr(world.directory, "rpc", lambda name: Unreachable(name) if name == "d" else rpc(name))
    await accept_loss(record, world.directory, lambda *_: pytest.fail("nothing is lost"))


async def test_a_moved_ledger_is_found_also_if_all_bookies_that_the_record_names_are_gone(world: RepairWorld) -> None:
    """They were replaced after the backup. The auditor has given them up, and chose targets without a copy."""
    await world.start("defgh")
    record = closed_ledger(5, 120, (0, ("a", "b", "c")))
    for name in "def":
        await world.add(name, record, envelopes(record))
    await world.put_record(record)
    await of_bookie(world, "d", 5).offer()
    assert not await world.tasks()  # They may still return.
    lost = [CopyTask(5, slot, target, CopyReason.LOST) for slot, target in (("a", "g"), ("b", "h"), ("c", "g"))]
    await world.store.txn([], [Put(world.keyspace.copy(5, task.replica_slot), encode_copy(task)) for task in lost])

    async def are_stalled() -> bool:
        return any(task.problem.startswith(NO_SOURCE) for task in await world.tasks())

    await world.until(are_stalled, "a target finds no source")

    async def is_corrected() -> bool:
        await of_bookie(world, "d", 5).offer()
        return "d" in (await world.record(5)).bookies()

    await world.until(is_corrected, "the record names a bookie that has the ledger")
