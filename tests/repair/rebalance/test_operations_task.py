"""Rebalancing with real bookies in this process: started, run, interrupted and rolled back."""

import asyncio
import os
import random
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    CopyMove,
    CopyOperation,
    CopyReason,
    Goal,
    LedgerRecord,
    MoveState,
    OperationState,
    RepairSettings,
)
from magnetar.metadata.store import Compare, Delete, MetadataStore, exists
from magnetar.repair import replicator
from magnetar.repair.groups import SharedTxns
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance import computing
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.rebalance.requests import InvalidOperation, RebalanceRequests
from magnetar.repair.rebalance.snapshot import EncodedLedgers
from magnetar.repair.space import NO_SPACE
from magnetar.repair.window import COPIES_AT_ONCE
from testing import snapshots
from testing.broker_world import eventually
from testing.faulty_store import FaultyStore
from testing.repair_world import MIB, RepairWorld, closed_ledger

LEDGERS = 8


class Rebalanced:
    """Three filled bookies and an empty one, requests of an operator, and an OperationsTask that can be restarted."""

    def __init__(self, world: RepairWorld) -> None:
        self.world = world
        self.orders = RebalanceRequests(world.store, world.keyspace, now_us=self.now_us, rng=random.Random(7))
        self._runner: asyncio.Task[None] | None = None

    def now_us(self) -> int:
        return self.world.now_us + int(asyncio.get_running_loop().time() * 1e6)

    async def start(self) -> None:
        await self.world.start("abcd")
        for number in range(1, LEDGERS + 1):
            await self.world.put_ledger(closed_ledger(number, 60, (0, tuple("abc"))))
        await self.start_runner()

    async def start_runner(self, store: MetadataStore | None = None) -> None:
        metrics = RepairMetrics.of(self.world.registry)
        runner = OperationsTask(
            store or self.world.store, self.world.keyspace, metrics, now_us=self.now_us, pass_s=0.02
        )
        self._runner = asyncio.create_task(runner.run(self.still_leader()))

    def still_leader(self) -> Compare:
        return exists(self.world.keyspace.ledgers_prefix() + "0" * 15 + "8")

    async def kill_runner(self) -> None:
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.gather(self._runner, return_exceptions=True)

    async def begin(self, bytes_per_s: int = 100 * MIB, mark: bytes = b"1") -> CopyOperation:
        plan = await self.orders.plan(Goal.BYTES)
        return (await self.orders.apply(plan.goal, plan.revision, plan.moves, bytes_per_s, mark)).operation

    async def operation(self, name: str = "rebalance-1") -> CopyOperation:
        return (await self.orders.operation(name)).operation

    async def moves(self, name: str = "rebalance-1") -> tuple[CopyMove, ...]:
        return (await self.orders.operation(name)).moves

    async def until_ended(self, name: str = "rebalance-1") -> CopyOperation:
        async def ended() -> bool:
            return bool((await self.operation(name)).ended_us)

        await self.world.until(ended, f"{name} ends")
        return await self.operation(name)

    async def until_done(self, count: int) -> None:
        async def done() -> bool:
            return (await self.operation()).moves_done >= count

        await self.world.until(done, f"{count} moves are done")

    async def until_tasks_at_most(self, count: int) -> None:
        async def few() -> bool:
            return len(await self.world.tasks()) <= count

        await self.world.until(few, f"at most {count} tasks are left")

    async def check_all_complete(self) -> dict[str, int]:
        """Every copy is where its record says, byte for byte. Returns how many each bookie has."""
        held: dict[str, int] = dict.fromkeys(self.world.bookies, 0)
        for number in range(1, LEDGERS + 1):
            record = await self.world.check_complete(number)
            assert record.copy is None
            for name in record.bookies():
                held[name] += 1
        assert not await self.world.tasks()
        return held


@pytest.fixture
async def cluster(world: RepairWorld) -> AsyncIterator[Rebalanced]:
    made = Rebalanced(world)
    await made.start()
    yield made
    await made.kill_runner()


@asynccontextmanager
async def throttled(cluster: Rebalanced) -> AsyncIterator[CopyOperation]:
    """An operation that stays in progress until the test changes it."""
    yield await cluster.begin(bytes_per_s=10_000)
    await cluster.kill_runner()


async def test_an_empty_bookie_is_filled_and_nothing_is_left_to_plan(cluster: Rebalanced) -> None:
    begun = await cluster.begin()
    assert (begun.operation_id, begun.state, begun.moves) == ("rebalance-1", OperationState.RUNNING, 6)
    ended = await cluster.until_ended()
    assert (ended.state, ended.moves_done, ended.bytes_done) == (OperationState.DONE, 6, begun.size_bytes)
    assert await cluster.check_all_complete() == {"a": 6, "b": 6, "c": 6, "d": 6}
    assert (await cluster.orders.plan(Goal.BYTES)).moves == ()
    remaining = "magnetar_repair_rebalance_remaining_bytes"
    await cluster.world.until(lambda: cluster.world.registry.get_sample_value(remaining) == 0, "nothing remains")


@pytest.mark.slow
async def test_another_process_continues_where_a_killed_one_stopped(cluster: Rebalanced) -> None:
    async with throttled(cluster):
        await cluster.until_done(1)
        remaining = "magnetar_repair_rebalance_remaining_bytes"
        assert cluster.world.registry.get_sample_value(remaining) > 0
        await cluster.kill_runner()
        assert cluster.world.registry.get_sample_value(remaining) == 0, "it is run elsewhere now"
        await cluster.orders.change("rebalance-1", bytes_per_s=100 * MIB)
        await cluster.world.until_no_tasks()
        await cluster.start_runner()
        assert (await cluster.until_ended()).moves_done == 6
        assert (await cluster.check_all_complete())["d"] == 6


async def test_a_process_that_lost_its_election_changes_nothing(cluster: Rebalanced) -> None:
    cluster.still_leader = lambda: exists(Keyspace("elsewhere").instance())  # type: ignore[method-assign]
    await cluster.kill_runner()
    await cluster.begin()
    store = FaultyStore(cluster.world.store)
    await cluster.start_runner(store)
    await eventually(lambda: store.refused > 0)
    assert not await cluster.world.tasks()


@pytest.mark.slow
async def test_a_paused_operation_finishes_claimed_copies_and_can_be_resumed(cluster: Rebalanced) -> None:
    async with throttled(cluster):
        await cluster.until_done(1)
        await cluster.orders.change("rebalance-1", state=OperationState.PAUSED)
        await cluster.until_tasks_at_most(COPIES_AT_ONCE)
        await cluster.orders.change("rebalance-1", bytes_per_s=100 * MIB)
        await cluster.world.until_no_tasks()
        paused = await cluster.operation()
        assert paused.state is OperationState.PAUSED
        assert paused.moves_done < 6
        await cluster.orders.change("rebalance-1", state=OperationState.RUNNING)
        assert (await cluster.until_ended()).moves_done == 6
        await cluster.check_all_complete()


@pytest.mark.slow
async def test_what_was_done_before_a_cancellation_can_be_rolled_back(cluster: Rebalanced) -> None:
    async with throttled(cluster):
        await cluster.until_done(1)
        with pytest.raises(InvalidOperation, match="is still running: cancel it"):
            await cluster.orders.roll_back("rebalance-1", 0, b"2")
        await cluster.orders.change("rebalance-1", state=OperationState.CANCELLED)
        cancelled = await cluster.until_ended()
        assert cancelled.state is OperationState.CANCELLED
        assert 0 < cancelled.moves_done < 6
        await cluster.check_all_complete()
        rolled = await cluster.orders.roll_back("rebalance-1", 100 * MIB, b"2")
        assert rolled.operation.rollback_of == "rebalance-1"
        assert rolled.operation.moves == cancelled.moves_done
        await cluster.until_ended("rebalance-2")
        assert await cluster.check_all_complete() == {"a": 8, "b": 8, "c": 8, "d": 0}
        with pytest.raises(InvalidOperation, match="nothing to roll back"):
            await cluster.orders.roll_back("rebalance-1", 0, b"3")


async def test_a_trimmed_ledger_is_skipped_and_the_others_are_moved(cluster: Rebalanced) -> None:
    await cluster.kill_runner()
    begun = await cluster.begin()
    trimmed = (await cluster.moves())[0].ledger_id
    keys = cluster.world.keyspace
    await cluster.world.store.txn(
        [], [Delete(keys.ledger(trimmed)), *(Delete(keys.index(name, trimmed)) for name in "abc")]
    )
    cluster.still_leader = lambda: exists(keys.bookie("a"))  # type: ignore[method-assign]
    await cluster.start_runner()
    ended = await cluster.until_ended()
    assert (ended.moves_done, ended.moves_skipped) == (begun.moves - 1, 1)
    skipped = next(move for move in await cluster.moves() if move.state is MoveState.SKIPPED)
    assert (skipped.ledger_id, skipped.reason) == (trimmed, "the ledger was trimmed or deleted")


@pytest.mark.slow
async def test_a_source_that_dies_is_survived_by_the_other_copies(cluster: Rebalanced) -> None:
    async with throttled(cluster):
        await cluster.until_done(1)
        await cluster.world.stop_bookie("a")
        await cluster.orders.change("rebalance-1", bytes_per_s=100 * MIB)
        assert (await cluster.until_ended()).moves_done == 6


@pytest.mark.slow
async def test_a_target_that_is_away_makes_it_wait_and_say_so(cluster: Rebalanced) -> None:
    async with throttled(cluster):
        await cluster.until_done(1)
        await cluster.world.stop_bookie("d")

        async def says_so() -> bool:
            return "d has no session: its moves wait until it returns" in (await cluster.operation()).problems

        await cluster.world.until(says_so, "the operation says why it waits")
        await cluster.world.add_bookie("d")
        await cluster.orders.change("rebalance-1", bytes_per_s=100 * MIB)
        assert (await cluster.until_ended()).moves_done == 6
        await cluster.check_all_complete()


# Requests.


async def test_two_operations_never_move_one_ledger(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    async with throttled(cluster):
        with pytest.raises(
            InvalidOperation, match=r"the plan is out of date; create a new one: .*rebalance-1 moves it"
        ):
            await cluster.orders.apply(plan.goal, plan.revision, plan.moves, MIB, b"2")
        assert (await cluster.orders.plan(Goal.BYTES)).moves == ()


async def test_of_two_concurrent_requests_one_is_refused(cluster: Rebalanced) -> None:
    await cluster.kill_runner()
    plan = await cluster.orders.plan(Goal.BYTES)
    orders = [cluster.orders.apply(plan.goal, plan.revision, plan.moves, MIB, mark) for mark in (b"1", b"2")]
    responses = await asyncio.gather(*orders, return_exceptions=True)
    assert [isinstance(response, InvalidOperation) for response in responses].count(True) == 1
    assert len(await cluster.orders.operations()) == 1


async def test_a_repeated_request_starts_no_second_operation(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    again = [
        (await cluster.orders.apply(plan.goal, plan.revision, plan.moves, MIB, b"1")).operation.operation_id
        for _ in range(2)
    ]
    assert again == ["rebalance-1", "rebalance-1"]


async def test_a_plan_is_checked_in_a_thread_and_without_the_sizes_of_other_ledgers(
    cluster: Rebalanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster may have a million ledgers, and the broker serves others meanwhile."""
    bytes_held, measured = LedgerRecord.bytes_held, []

    def counted(record: LedgerRecord) -> dict[str, int]:
        assert threading.current_thread() is not threading.main_thread()
        measured.append(record.ledger_id)
        return bytes_held(record)

    plan = await cluster.orders.plan(Goal.BYTES)
    monkeypatch.setattr(LedgerRecord, "bytes_held", counted)
    await cluster.orders.apply(plan.goal, plan.revision, plan.moves[:1], MIB, b"1", dry_run=True)
    assert measured == [plan.moves[0].ledger_id]


async def test_invalid_requests_are_refused_with_the_reason_and_change_nothing(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    with pytest.raises(InvalidOperation, match="a throttle must be above zero"):
        await cluster.orders.apply(plan.goal, plan.revision, plan.moves, 0, b"1")
    with pytest.raises(InvalidOperation, match="the plan is empty"):
        await cluster.orders.apply(plan.goal, plan.revision, (), MIB, b"1")
    with pytest.raises(InvalidOperation, match="there is no such operation"):
        await cluster.orders.change("rebalance-9", state=OperationState.PAUSED)
    with pytest.raises(InvalidOperation, match="there is no such operation"):
        await cluster.orders.roll_back("a/b", 0, b"1")
    await cluster.world.put_record(closed_ledger(plan.moves[0].ledger_id, 60, (0, tuple("dbc"))))
    with pytest.raises(InvalidOperation, match=f"ledger {plan.moves[0].ledger_id}: it was closed, moved or repaired"):
        await cluster.orders.apply(plan.goal, plan.revision, plan.moves[:1], MIB, b"1")
    assert await cluster.orders.operations() == []


async def test_a_dry_run_changes_nothing(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    said = await cluster.orders.apply(plan.goal, plan.revision, plan.moves, MIB, b"1", dry_run=True)
    assert (said.operation.moves, await cluster.orders.operations()) == (6, [])
    await cluster.begin()
    await cluster.until_ended()
    await cluster.orders.roll_back("rebalance-1", 0, b"2", dry_run=True)
    assert len(await cluster.orders.operations()) == 1
    with pytest.raises(InvalidOperation, match="the operation is done"):
        await cluster.orders.change("rebalance-1", bytes_per_s=MIB)


async def test_operations_that_ended_long_ago_are_forgotten(
    cluster: Rebalanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.repair.rebalance.operation_txns.KEPT_MAX", 1)
    await cluster.begin()
    await cluster.until_ended()
    for number, mark in ((2, b"2"), (3, b"3"), (4, b"4")):
        await cluster.orders.roll_back(f"rebalance-{number - 1}", 0, mark)
        await cluster.until_ended(f"rebalance-{number}")
    names = [operation.operation_id for operation in await cluster.orders.operations()]
    assert names == ["rebalance-3", "rebalance-4"]
    assert not (await cluster.world.store.range(cluster.world.keyspace.moves_prefix("rebalance-1"))).items


async def test_the_newest_operation_is_the_last_one_created_whatever_clocks_say(cluster: Rebalanced) -> None:
    await cluster.begin()
    await cluster.until_ended()
    store, keyspace = cluster.world.store, cluster.world.keyspace
    slow = RebalanceRequests(store, keyspace, now_us=lambda: cluster.now_us() - 3_600_000_000, rng=random.Random(8))
    await slow.roll_back("rebalance-1", 0, b"2")
    assert (await cluster.orders.current()).operation.operation_id == "rebalance-2"


@pytest.mark.slow
async def test_without_an_id_the_running_operation_is_shown(cluster: Rebalanced) -> None:
    orders = cluster.orders
    plan = await orders.plan(Goal.BYTES)
    await orders.apply(plan.goal, plan.revision, plan.moves[:1], 1, b"1")
    await orders.change("rebalance-1", state=OperationState.PAUSED)
    await orders.apply(plan.goal, plan.revision, plan.moves[1:], 100 * MIB, b"2")
    assert (await orders.current()).operation.operation_id == "rebalance-2"
    await cluster.until_ended("rebalance-2")
    assert (await orders.current()).operation.operation_id == "rebalance-1"


async def test_a_copy_whose_source_is_drained_continues_at_the_rate_of_repair(cluster: Rebalanced) -> None:
    world = cluster.world
    await cluster.begin(bytes_per_s=1)

    async def sources() -> set[str]:
        records = [await world.record(number) for number in range(1, LEDGERS + 1)]
        return {record.copy.replaces for record in records if record is not None and record.copy is not None}

    await world.until(sources, "a copy is claimed")
    (source,) = await sources()
    await world.drain(source)
    world.start_auditor()

    async def is_empty() -> bool:
        records = [await world.record(number) for number in range(1, LEDGERS + 1)]
        return not any(record is not None and source in record.bookies() for record in records)

    await world.until(is_empty, f"{source} is empty")


async def test_one_operation_moves_several_copies_of_a_ledger_and_can_be_rolled_back(cluster: Rebalanced) -> None:
    for name in "ef":
        await cluster.world.add_bookie(name)
    await cluster.begin()
    assert (await cluster.until_ended()).moves_done == 12
    assert await cluster.check_all_complete() == dict.fromkeys("abcdef", 4)
    await cluster.orders.roll_back("rebalance-1", 0, b"2")
    assert (await cluster.until_ended("rebalance-2")).moves_done == 12
    assert (await cluster.check_all_complete())["a"] == LEDGERS


async def test_a_saved_plan_is_applied_without_its_deleted_ledgers(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    deleted = plan.moves[-1].ledger_id
    await cluster.world.store.txn([], [Delete(cluster.world.keyspace.ledger(deleted))])
    begun = await cluster.orders.apply(plan.goal, plan.revision, plan.moves, 100 * MIB, b"1")
    assert (begun.moves, begun.notes) == (plan.moves[:-1], (f"ledger {deleted}: it was trimmed or deleted",))


@pytest.mark.slow
async def test_a_child_process_makes_the_same_plan(cluster: Rebalanced, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = await cluster.orders.plan(Goal.BYTES)
    monkeypatch.setattr(computing, "IN_THREAD_LEDGERS_MAX", 0)
    monkeypatch.delattr(LedgerRecord, "bytes_held")  # Planning in this process would fail.
    assert (await cluster.orders.plan(Goal.BYTES)).moves == expected.moves
    monkeypatch.setattr("sys.executable", "false")
    with pytest.raises(computing.ComputationFailed, match="exit_code=`1`"):
        await cluster.orders.plan(Goal.BYTES)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "lowered_by"), [({}, 0), ({"can_wait": True}, computing.NICENESS)])
async def test_a_child_process_has_a_low_priority_only_if_nobody_waits(monkeypatch, options, lowered_by) -> None:
    monkeypatch.setattr(computing, "IN_THREAD_LEDGERS_MAX", -1)
    empty = replace(snapshots.snapshot([], []), ledgers=EncodedLedgers())
    assert await computing.compute(snapshots.niceness, empty, **options) == min(19, os.nice(0) + lowered_by)


# Drains in a plan.


async def test_a_plan_drains_bookies_without_the_auditor_interfering(cluster: Rebalanced) -> None:
    world = cluster.world
    for name in "ef":
        await world.add_bookie(name)
    await cluster.kill_runner()
    plan = await cluster.orders.plan(Goal.BYTES, drain=["a", "b"])
    await cluster.orders.apply(plan.goal, plan.revision, plan.moves, 100 * MIB, b"1", drain=["a", "b"])
    world.start_auditor()
    await world.until(lambda: world.registry.get_sample_value("magnetar_repair_last_audit_timestamp_seconds"), "audit")
    assert (await cluster.check_all_complete())["a"] == LEDGERS
    await cluster.start_runner()
    assert (await cluster.until_ended()).moves_done == 18
    assert await cluster.check_all_complete() == {"a": 0, "b": 0, **dict.fromkeys("cdef", 6)}


async def test_cancelling_a_plan_ends_only_its_own_drains(cluster: Rebalanced) -> None:
    world = cluster.world
    plan = await cluster.orders.plan(Goal.BYTES, drain=["a"])
    await cluster.orders.apply(plan.goal, plan.revision, plan.moves, 1, b"1", drain=["a"])
    await world.drain("b")
    await cluster.orders.change("rebalance-1", state=OperationState.CANCELLED)
    drains = (await world.store.range(world.keyspace.bookie_drains_prefix())).items
    assert [item.key for item in drains] == [world.keyspace.bookie_drain("b")]


# Disk space.

NO_ROOM = 55 * MIB
"""With this much free space, a bookie is still writable."""


async def test_a_plan_and_a_rollback_are_refused_if_a_target_has_no_room(cluster: Rebalanced) -> None:
    plan = await cluster.orders.plan(Goal.BYTES)
    await cluster.world.set_free("d", NO_ROOM)
    with pytest.raises(InvalidOperation, match="d has too little disk space"):
        await cluster.orders.apply(plan.goal, plan.revision, plan.moves, MIB, b"1", dry_run=True)
    await cluster.world.set_free("d", 500 * MIB)
    await cluster.begin()
    await cluster.until_ended()
    await cluster.world.set_free("a", NO_ROOM)
    with pytest.raises(InvalidOperation, match="a has too little disk space"):
        await cluster.orders.roll_back("rebalance-1", 0, b"2")


@pytest.mark.slow
async def test_a_target_that_has_filled_up_since_the_plan_copies_nothing_until_it_has_room(cluster: Rebalanced) -> None:
    await cluster.kill_runner()
    await cluster.begin()
    await cluster.world.set_free("d", NO_ROOM, registered=False)
    await cluster.start_runner()

    async def says_so() -> bool:
        return any(NO_SPACE in problem for problem in (await cluster.operation()).problems)

    await cluster.world.until(says_so, "the operation says why it waits")
    assert not await cluster.world.bookies["d"].handlers.ledgers()
    await cluster.world.set_free("d", 500 * MIB)
    assert (await cluster.until_ended()).moves_done == 6


@pytest.mark.slow
async def test_a_drain_that_runs_out_of_room_releases_its_claim_and_uses_another_bookie(world: RepairWorld) -> None:
    await world.start("ab")
    await world.put_ledger(closed_ledger(1, 3000, (0, ("a",))))
    await world.set_repair(RepairSettings(bytes_per_s=1))
    await world.drain("a")
    await world.put_task(1, "a", "b", CopyReason.DRAINING)
    await world.until(world.bookies["b"].handlers.ledgers, "the copy has begun")
    await world.set_free("b", NO_ROOM, registered=False)
    await world.set_repair(RepairSettings(bytes_per_s=100 * MIB))

    async def has_stopped() -> bool:
        return [task.problem for task in await world.tasks()] == [NO_SPACE]

    await world.until(has_stopped, "the copy stops")
    assert await world.index(1) == {"a"}
    await world.add_bookie("c")
    world.start_auditor()
    await world.until_no_tasks()
    assert (await world.check_complete(1)).bookies() == {"c"}


async def test_repair_of_a_last_copy_may_use_the_room_that_moves_must_leave(cluster: Rebalanced) -> None:
    await cluster.world.put_task(1, "b", "", CopyReason.LOST)
    await cluster.world.set_free("d", NO_ROOM)
    await cluster.world.put_task(1, "a", "d", CopyReason.LOST)

    async def is_copied() -> bool:
        return len(await cluster.world.tasks()) == 1

    await cluster.world.until(is_copied, "the last copy is copied")
    assert "d" in (await cluster.world.check_complete(1)).bookies()


async def test_a_rebalance_of_a_large_cluster_claims_and_finishes_in_shared_transactions(world, monkeypatch):
    send, joined = SharedTxns.send, []
    monkeypatch.setattr(SharedTxns, "send", lambda self, txn: joined.append(txn) or send(self, txn))
    monkeypatch.setattr(replicator, "SHARING_BOOKIES_MIN", 4)
    cluster = Rebalanced(world)
    await cluster.start()
    try:
        await cluster.begin()
        assert (await cluster.until_ended()).moves_done == 6
    finally:
        await cluster.kill_runner()
    assert await cluster.check_all_complete() == dict.fromkeys("abcd", 6)
    assert len(joined) >= 2 * 6
