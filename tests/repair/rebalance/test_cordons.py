"""Repair, drains, plans and automatic balancing pass over a cordoned bookie while another is as good a place.

The first letter of a bookie's name is its rack.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

from magnetar.ledger.placement.ensemble import choose_ensemble, lacks_racks
from magnetar.ledger.placement.promises import Promises
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import (
    NEW_COPY,
    CopyMove,
    CopyReason,
    Goal,
    Loss,
    MoveState,
    RepairSettings,
    Replicas,
)
from magnetar.metadata.txns.copies import StoredLedger
from magnetar.repair.audit import AuditSnapshot, new_task
from magnetar.repair.balancing.rounds import RoundInput, plan_round
from magnetar.repair.rebalance.drain_space import drain_space
from magnetar.repair.rebalance.move_rules import check_moves
from magnetar.repair.rebalance.operations import Observed, RunningOperation
from magnetar.repair.rebalance.planner import plan
from magnetar.repair.rebalance.requests import new_operation
from testing.snapshots import DISK, REVISION, after, bookie, ledger, snapshot

GIVEN = RoundInput(10**15, 0, 1 << 50)
PROMISES = Promises({1: Replicas(3, 3, 2)})


def bookies(names, full=()):
    """A star marks a cordoned bookie."""
    return [
        replace(bookie(name.strip("*"), rack=name[0], free=0 if name in full else None), cordoned="*" in name)
        for name in names.split()
    ]


def ledgers(members, count=40):
    return [ledger(number + 1, members.split()) for number in range(count)]


def targets(moves):
    return {move.target for move in moves}


@pytest.mark.parametrize(
    ("names", "full", "expected"),
    [("b1 c1 a2* d1", (), "d1"), ("b1 c1 a2* b2", (), "a2"), ("b1 c1 a2* d1", ("d1",), "a2")],
    ids=["another rack", "no other rack", "the other is full"],
)
def test_repair_uses_a_cordoned_bookie_last(names, full, expected):
    living = {one.bookie_id: one for one in bookies(names, full)}
    losses = {"a1": Loss("a1", 0, given_up=True)}
    cluster = AuditSnapshot(living, frozenset({*living, "a1"}), frozenset(), frozenset(), losses, RepairSettings(), 0)
    for seed, record in enumerate(ledgers("a1 b1 c1", 5)):
        assert new_task(cluster, record, "a1", CopyReason.LOST, Counter(), random.Random(seed)).target == expected


def test_a_cordon_comes_before_the_rack_of_the_broker():
    chosen = choose_ensemble(Quorum(3, 3, 2), bookies("a1* b1 c1 d1"), 1, random.Random(1), rack="a")
    assert sorted(chosen) == ["b1", "c1", "d1"]


@pytest.mark.parametrize(("spares", "expected"), [("a2* d1", "d1"), ("a2*", "a2")])
def test_a_drain_uses_a_cordoned_bookie_last(spares, expected):
    cluster = snapshot(bookies(f"a1 b1 c1 {spares}"), ledgers("a1 b1 c1"))
    moves = plan(cluster, drain=["a1"]).moves
    assert (targets(moves), len(moves)) == ({expected}, 40)
    assert check_moves(cluster, moves, REVISION, ["a1"]).moves == list(moves)
    space = drain_space(replace(cluster, draining={"a1"}), ["a1"])
    assert (space.short_bytes, space.fullest[1], space.crowded) == (0, expected, 0)


@pytest.mark.parametrize(
    ("spares", "full", "expected"), [("c1* d1", (), "d1"), ("c1* b2", (), "c1"), ("c1* d1", ("d1",), "c1")]
)
def test_missing_copies_go_to_a_cordoned_bookie_last(spares, full, expected):
    cluster = snapshot(bookies(f"a1 b1 {spares}", full), ledgers("a1 b1"), promises=PROMISES)
    moves = [move for move in plan(cluster).moves if move.source == NEW_COPY]
    assert (targets(moves), len(moves)) == ({expected}, 40)
    assert check_moves(cluster, moves, REVISION).moves == moves


def test_balancing_neither_fills_nor_empties_a_cordoned_bookie():
    for cluster in (
        snapshot(bookies("a1 b1 c1 a2*"), ledgers("a1 b1 c1")),
        snapshot(bookies("a1 b1 c1 d1*"), ledgers("a1 b1 c1")),
        snapshot(bookies("a1* a2 b1 c1"), [*ledgers("a1 b1 c1", 20), *ledgers("a2 b1 c1")[20:]]),
    ):
        found = plan_round(cluster, GIVEN)
        assert (found.moves, found.is_even, found.is_filling, found.lacks_copies) == ((), True, False, False)
        assert plan(cluster).moves == ()
        assert any("cordoned bookies receive only" in note for note in plan(cluster).notes)


def test_rounds_end_and_use_a_cordoned_bookie_only_to_gain_its_rack():
    for seed in range(60):
        rng = random.Random(seed)
        names = [f"{rng.choice('abc')}{number}" for number in range(rng.randint(4, 8))]
        cordoned = set(rng.sample(names, rng.randint(1, 3)))
        stored = [ledger(number + 1, rng.sample(names[: rng.randint(3, len(names))], 3)) for number in range(60)]
        cluster = snapshot(bookies(" ".join(name + "*" * (name in cordoned) for name in names)), stored)
        for _ in range(4):
            moves = plan_round(cluster, GIVEN).moves
            for move in (move for move in moves if move.target in cordoned):
                assert move.target[0] not in {name[0] for name in cluster.ledgers[move.ledger_id - 1].bookies()}, seed
                assert all(name in cordoned for name in names if name[0] == move.target[0]), seed
            cluster = after(cluster, moves)
        assert moves == (), seed
        racks = {name: name[0] for name in names}
        assert not any(lacks_racks(record, racks) for record in cluster.ledgers), seed


def test_a_filling_disk_names_the_cordon_that_keeps_it_from_relief():
    registered = bookies("a1 b1 c1 a2*")
    registered[0] = replace(registered[0], disk_free_bytes=DISK // 10)
    found = plan_round(snapshot(registered, ledgers("a1 b1 c1")), GIVEN)
    assert (found.moves, found.is_filling) == ((), True)
    assert found.reason.endswith("or uncordon a2")


@pytest.mark.parametrize(
    ("spares", "draining", "state"),
    [("a2*", (), MoveState.SKIPPED), ("a2* d1", {"a1"}, MoveState.SKIPPED), ("a2* b2", {"a1"}, MoveState.PENDING)],
    ids=["optional", "another can take it", "required"],
)
def test_a_running_rebalance_skips_a_target_that_has_been_cordoned(spares, draining, state):
    [record], moves = ledgers("a1 b1 c1", 1), [CopyMove(1, "a1", "a2", 100)]
    running = RunningOperation(new_operation(Goal.BYTES, REVISION, moves, 1 << 20, b"mark"), [moves])
    cluster = snapshot(bookies(f"a1 b1 c1 {spares}"), (), draining=draining)
    step = running.step(Observed(1, cluster, (), True, (), {1: StoredLedger(record, 1)}))
    assert (running.pages[0][0].state, len(step.create)) == (state, state is MoveState.PENDING)
