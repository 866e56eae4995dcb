"""Closed ledgers get the copies that their policy demands: in plans, and on real bookies."""

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from magnetar.ledger.placement.promises import Promises
from magnetar.metadata.model import codec
from magnetar.metadata.model.records import (
    NEW_COPY,
    CopyMove,
    CopyReason,
    CopyTask,
    Goal,
    LedgerRecord,
    OperationState,
    Replicas,
)
from magnetar.metadata.store import absent
from magnetar.metadata.txns import copies
from magnetar.repair.balancing.rounds import RoundInput, plan_round
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance.drain_space import drain_space
from magnetar.repair.rebalance.move_rules import check_moves
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.rebalance.planner import plan
from magnetar.repair.rebalance.requests import InvalidOperation, RebalanceRequests
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from testing.repair_world import MIB, RepairWorld, closed_ledger
from testing.snapshots import DISK, REVISION, bookie, ledger, snapshot

THREE = Replicas(3, 3, 2)
PROMISED = Promises({1: THREE})


def cluster(names: str, *ledgers: LedgerRecord, promises: Promises = PROMISED) -> LedgerSnapshot:
    return snapshot([bookie(name) for name in names], ledgers, promises=promises)


def carried_out(before: LedgerSnapshot, moves: tuple[CopyMove, ...]) -> LedgerSnapshot:
    checked = check_moves(before, [replace(move, wanted=None) for move in moves], REVISION)
    assert (checked.objections, checked.obsolete, tuple(checked.moves)) == ([], [], moves)
    records = {one.ledger_id: one for one in before.ledgers}
    for move in moves:
        ack_quorum = move.wanted.ack_quorum if move.wanted else 0
        records[move.ledger_id] = copies.moved(records[move.ledger_id], move.source, move.target, ack_quorum)
    return replace(before, ledgers=list(records.values()))


def test_every_single_copy_gets_a_second_before_any_ledger_gets_a_third() -> None:
    found = plan(cluster("abc", ledger(1, "ab"), ledger(2, "a"), ledger(3, "a")))
    assert [move.ledger_id for move in found.moves] == [2, 3, 1, 2, 3]
    assert {move.source for move in found.moves} == {NEW_COPY}
    assert found.notes[0] == "the plan starts with 5 new replicas for 3 segments below the policy"
    assert [share.after for share in found.shares] == [3 * (64 << 20)] * 3


def test_new_copies_go_to_other_racks_and_then_to_other_hosts() -> None:
    places = {"a": "1 h1", "b": "1 h1", "c": "1 h2", "d": "2 h3"}
    bookies = [replace(bookie(name, rack=place[0]), node=place[2:]) for name, place in places.items()]
    found = plan(snapshot(bookies, [ledger(1, "a")], promises=PROMISED))
    assert [move.target for move in found.moves] == ["d", "c"]


@pytest.mark.parametrize(
    ("given", "note"),
    [
        (cluster("ab", ledger(1, "ab")), "no further bookie accepts copies"),
        (cluster("abcd", replace(ledger(1, "abcd"), write_quorum=2)), "striped segments cannot get more copies"),
        (cluster("abc", ledger(1, "a", length=int(0.95 * DISK))), "the other bookies have too little disk space"),
    ],
)
def test_a_plan_says_why_it_adds_no_copy(given: LedgerSnapshot, note: str) -> None:
    found = plan(given)
    assert not [move for move in found.moves if move.source == NEW_COPY]
    assert any(f"leaves 1 segment below the policy, because {note}" in text for text in found.notes), found.notes


def test_nothing_is_added_while_the_brokers_disagree_and_nothing_is_ever_removed() -> None:
    assert not plan(cluster("abc", ledger(1, "a"), promises=Promises({1: THREE}, {1}))).moves
    assert not plan(cluster("abc", ledger(1, "abc"), promises=Promises({1: Replicas(1, 1, 1)}))).moves


def test_a_saved_plan_adds_nothing_once_the_policy_is_lowered() -> None:
    given = cluster("abc", ledger(1, "a"))
    checked = check_moves(replace(given, promises=Promises({1: Replicas(2, 2, 2)})), plan(given).moves, REVISION)
    assert (len(checked.moves), checked.obsolete) == (1, ["ledger 1: its policy demands no further copy"])


def test_a_strict_ledger_never_has_an_ack_quorum_in_one_rack() -> None:
    bookies = [bookie(name, rack=name[0]) for name in ("a1", "a2", "b1", "b2", "c1")]
    strict = replace(ledger(1, ("a1", "b1")), rack_members_max=1, racks=(("a1", "a"), ("b1", "b")))
    record, quorums = strict, []
    for move in plan(snapshot(bookies, [strict], promises=Promises({1: Replicas(5, 5, 3)}))).moves:
        record = copies.moved(
            replace(record, racks=(*record.racks, (move.target, move.target[0]))), NEW_COPY, move.target
        )
        quorums.append((move.target[0], record.write_quorum, record.ack_quorum, record.rack_members_max))
    assert quorums == [("c", 3, 2, 1), ("a", 4, 3, 2), ("b", 5, 3, 2)]


@pytest.mark.parametrize("seed", range(40))
def test_repeated_plans_give_ledgers_with_replaced_bookies_their_copies(seed: int) -> None:
    rng = random.Random(seed)
    names = "abcde"[: rng.randint(3, 5)]
    wanted = rng.randint(3, len(names))
    sizes = [rng.randint(1, wanted) for _ in range(6)]
    ledgers = [
        ledger(n, *(rng.sample(names, size) for _ in range(rng.randint(1, 5)))) for n, size in enumerate(sizes, 1)
    ]
    given = cluster(names, *ledgers, promises=Promises({1: Replicas(wanted, wanted, 2)}))
    for _ in range(8):
        given = carried_out(given, tuple(move for move in plan(given).moves if move.wanted))
    for record in given.ledgers:
        assert codec.decode_ledger(codec.encode_ledger(record)) == record
        assert {len(set(members)) for members in record.write_sets()} == {wanted} == {record.write_quorum}
        assert record.ack_quorum >= 2


def test_a_round_adds_copies_to_pinned_and_expiring_segments_within_its_disk_limit() -> None:
    given = RoundInput(0, 0, 1 << 50, lifetimes_us={1: 1}, pinned={1})
    found = plan_round(cluster("abc", ledger(1, "a")), given)
    assert (found.reason, len(found.moves)) == ("1 segment with fewer copies than the policy demands", 2)
    bookies = [replace(bookie(name, free=DISK // 4), disk_stored_bytes=0) for name in "abc"]
    found = plan_round(snapshot(bookies, [ledger(1, "a")], promises=PROMISED), given)
    assert (found.moves, found.lacks_copies) == ((), True)
    assert found.reason.startswith("the missing copies of 1 segment would make a disk more than 75% full")


def test_a_disk_that_is_filling_up_does_not_hide_that_missing_copies_fit_nowhere() -> None:
    free = {"a": DISK // 4, "b": DISK // 4, "c": DISK // 10}
    bookies = [replace(bookie(name, free=size), disk_stored_bytes=0) for name, size in free.items()]
    found = plan_round(snapshot(bookies, [ledger(1, "a")], promises=PROMISED), RoundInput(0, 0, 1 << 50))
    assert (found.moves, found.is_filling) == ((), True)
    assert found.reason.startswith("the disk of c is 90% full")
    assert "; the missing copies of 1 segment would make a disk more than 75% full" in found.reason


def test_a_drain_counts_the_segments_that_have_more_copies_than_bookies_remain() -> None:
    given = cluster("abc", ledger(1, "abc"), ledger(2, "bc"), replace(ledger(3, "abc"), write_quorum=2))
    assert drain_space(given, {"c"}).too_wide == 2


def test_tasks_and_moves_keep_their_policy_when_they_are_stored() -> None:
    task = CopyTask(1, NEW_COPY, "b", CopyReason.REBALANCE, ack_quorum=2)
    assert codec.decode_copy(codec.encode_copy(task)) == task
    moves = (CopyMove(1, NEW_COPY, "b", 5, wanted=THREE), CopyMove(2, "a", "b", 5))
    assert codec.decode_moves(codec.encode_moves(moves)) == moves


# Real bookies.


@pytest.fixture
async def requests(world: RepairWorld) -> AsyncIterator[RebalanceRequests]:
    def now_us() -> int:
        return world.now_us + int(asyncio.get_running_loop().time() * 1e6)

    async def promises() -> Promises:
        return PROMISED

    await world.start("abc")
    world.start_auditor()
    runner = OperationsTask(world.store, world.keyspace, RepairMetrics.of(world.registry), now_us=now_us, pass_s=0.02)
    running = asyncio.create_task(runner.run(absent(world.keyspace.election("successor"))))
    yield RebalanceRequests(world.store, world.keyspace, now_us=now_us, rng=random.Random(7), promises=promises)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def start(requests: RebalanceRequests, bytes_per_s: int = 100 * MIB) -> None:
    found = await requests.plan(Goal.BYTES)
    await requests.apply(found.goal, found.revision, found.moves, bytes_per_s, b"mark")


async def until_ended(world: RepairWorld, requests: RebalanceRequests) -> None:
    async def has_ended() -> bool:
        return bool((await requests.current()).operation.ended_us)

    await world.until(has_ended, "the operation ends")


async def test_bookies_make_the_copies_and_a_rollback_keeps_them(
    world: RepairWorld, requests: RebalanceRequests
) -> None:
    await world.put_ledger(closed_ledger(1, 60, (0, ("a",))))
    await world.put_ledger(closed_ledger(2, 60, (0, ("a",)), (20, ("b",))))
    await world.put_ledger(closed_ledger(3, 60, (0, ("a", "b")), (20, ("a", "c"))))
    await start(requests)
    await until_ended(world, requests)
    operation = (await requests.current()).operation
    assert (operation.moves_done, operation.moves_skipped) == (operation.moves, 0)
    for number in (1, 2, 3):
        record = await world.check_complete(number)
        assert (record.write_quorum, record.ack_quorum, await world.index(number)) == (3, 2, set("abc"))
    with pytest.raises(InvalidOperation, match="a rollback never removes a copy, so it keeps 5 new replicas"):
        await requests.roll_back("rebalance-1", 0, b"back")


async def test_an_unfinished_target_is_no_copy(world: RepairWorld, requests: RebalanceRequests) -> None:
    record = closed_ledger(1, 5000, (0, ("a",)))
    await world.put_ledger(record)
    await start(requests, bytes_per_s=1000)

    async def is_claimed() -> bool:
        return (await world.record(1)).copy is not None

    await world.until(is_claimed, "the copy has begun")
    assert replace(await world.record(1), copy=None) == record
    await requests.change("rebalance-1", state=OperationState.CANCELLED)
    await until_ended(world, requests)
    assert (await world.record(1), await world.index(1), await world.tasks()) == (record, {"a"}, [])
