"""Placement, repair and plans spread the copies of a segment over the racks, and then over the hosts.

The first letter of a bookie's name is its host.
"""

import random
from collections import Counter
from dataclasses import replace
from itertools import combinations

import pytest

from magnetar.ledger.placement.ensemble import choose_replacements, could_gain_rack
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import CopyReason, Loss, RepairSettings
from magnetar.repair.audit import AuditSnapshot, new_task
from magnetar.repair.balancing.rounds import RoundInput, plan_round
from magnetar.repair.rebalance.drain_space import drain_space
from magnetar.repair.rebalance.move_rules import check_moves, objection
from magnetar.repair.rebalance.planner import plan
from testing.snapshots import DISK, REVISION, after, bookie, ledger, snapshot

NINE = "a1 a2 a3 b1 b2 b3 c1 c2 c3"


def on_hosts(names, racks=None):
    racks = racks or {}
    return [
        replace(bookie(name, rack=racks.get(name[0], "")), address=f"{name[0]}:766{name[1]}") for name in names.split()
    ]


def pairs(members, place=lambda name: name[0]):
    return sum(place(one) == place(other) for one, other in combinations(members, 2))


def random_cluster(rng):
    names = [f"{host}{disk}" for host in "abcd"[: rng.randint(2, 4)] for disk in range(rng.randint(1, 3))]
    racks = {host: rng.choice("xy") for host in "abcd"} if rng.random() < 0.5 else {}
    return on_hosts(" ".join(names), racks), racks, rng.randint(2, min(5, len(names)))


def test_a_writer_replaces_a_bookie_on_the_same_host_and_later_uses_a_host_that_was_away():
    for seed in range(20):
        chosen = choose_replacements(Quorum(3, 3, 2), ("a1", "b1", "c1"), [2], on_hosts(NINE), 1, random.Random(seed))
        assert chosen[2] in ("c2", "c3")
    assert could_gain_rack(ledger(1, ("a1", "a2", "b1")), on_hosts(NINE))


def test_no_ledger_is_ended_for_a_host_that_the_broker_cannot_reach():
    *others, last = on_hosts("a1 a2 b1 b2 c1")
    record = ledger(1, ("a1", "a2", "b1"))
    assert not could_gain_rack(record, [*others, replace(last, unreached_by=("broker0",))])
    assert not could_gain_rack(record, [*others, last], silent={"c1"})


def test_repair_keeps_the_copies_on_different_hosts():
    bookies = {one.bookie_id: one for one in on_hosts(NINE)}
    known, lost = frozenset(bookies), bookies.pop("c1").bookie_id
    losses = {lost: Loss(lost, 0, given_up=True)}
    cluster = AuditSnapshot(bookies, known, frozenset([lost]), frozenset(), losses, RepairSettings(), 0)
    record, rng = ledger(1, ("a1", "b1", lost)), random.Random(1)
    load = Counter({"c2": 62, "c3": 62})
    targets = [new_task(cluster, record, lost, CopyReason.LOST, load, rng).target for _ in range(5)]
    assert sorted(targets) == ["", "c2", "c2", "c3", "c3"], "a copy waits while the right host is busy"


def test_one_round_corrects_existing_segments_with_the_fewest_moves():
    rng = random.Random(1)
    start = snapshot(on_hosts(NINE), [ledger(n, rng.sample(NINE.split(), 3)) for n in range(1, 91)])
    needed = sum(3 - len({name[0] for name in one.bookies()}) for one in start.ledgers)
    given = RoundInput(now_us=10**12, delay_us=1, max_bytes=DISK)
    found = plan_round(start, given)
    assert found.reason == f"{needed} replicas can move off a host that has several"
    assert len(found.moves) <= needed + 5
    end = after(start, found.moves)
    assert not any(pairs(one.bookies()) for one in end.ledgers)
    assert plan_round(end, given).reason == "the bookies are even"


def test_the_even_shares_allow_for_a_host_with_one_bookie():
    start = snapshot(on_hosts("a1 a2 a3 b1 b2 c1"), [ledger(n, ("a1", "b1", "c1"), length=1000) for n in range(1, 61)])
    found = plan(start)
    assert [share.even for share in found.shares] == [20_000] * 3 + [30_000] * 2 + [60_000]
    assert found.skew_after == 0


@pytest.mark.slow
def test_a_plan_crowds_a_host_only_for_a_better_rack_and_leaves_no_move_that_would_spread_a_segment():
    for seed in range(120):
        bookies, racks, size = random_cluster(rng := random.Random(seed))
        names = [one.bookie_id for one in bookies]
        ensembles = [[rng.sample(names, size) for _ in range(rng.choice([1, 1, 1, 2]))] for _ in range(25)]
        now = snapshot(bookies, [ledger(n, *some) for n, some in enumerate(ensembles, 1)])
        found = plan(now)
        assert check_moves(now, found.moves, REVISION).objections == [], seed
        for move in found.moves:
            before, now = now, after(now, [move])
            fragments = (one.ledgers[move.ledger_id - 1].fragments for one in (before, now))
            for old, new in zip(*fragments, strict=True):
                in_racks = [pairs(one.bookies, lambda name, racks=racks: racks.get(name[0])) for one in (old, new)]
                assert pairs(new.bookies) <= pairs(old.bookies) or in_racks[1] < in_racks[0], seed
        if racks:  # Evening out the racks can make another move between hosts possible.
            now = after(now, plan(now, tolerance=100).moves)
        regular = [one for one, some in zip(now.ledgers, ensembles, strict=True) if len(some) == 1]
        assert not any(map(now.hosts.could_spread, regular)), seed


def test_a_fragment_returns_to_a_host_whose_only_bookie_stores_the_other_fragments():
    start = snapshot(on_hosts("a1 a2 b1 c1"), [ledger(1, ("a1", "b1", "c1"), ("a1", "b1", "a2"), length=100)])
    assert [pairs(one.bookies) for one in after(start, plan(start).moves).ledgers[0].fragments] == [0, 0]


def test_only_a_drain_may_put_two_copies_on_one_host_and_it_says_so():
    start = snapshot(on_hosts("a1 a2 b1 b2 c1"), [record := ledger(1, ("a1", "b1", "c1"))])
    assert objection(start, record, "c1", "a2") == "the host of a2 already has a copy of it"
    moves = plan(start, drain=["c1"]).moves
    assert check_moves(start, moves, REVISION, ["c1"]).moves == list(moves) != []
    assert drain_space(replace(start, draining={"c1"}), ["c1"]).on_fewer_hosts == 1
    assert [move.target for move in plan(start, drain=["a1"]).moves] == ["a2"]
