"""No preference gives a rack or a host an ack quorum: every choice of bookies is compared with an exhaustive search.

The clusters are generated, with slow, cordoned, nearly full and read-only bookies. A bookie's name begins with its rack
and its host.
"""

import random
from collections import Counter
from dataclasses import replace
from itertools import combinations, permutations

import pytest

from magnetar.ledger.placement.ensemble import Preference, choose_ensemble, choose_replacements, could_gain_rack
from magnetar.ledger.placement.promises import Promises
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import NEW_COPY, BookieState, CopyReason, Loss, RepairSettings, Replicas
from magnetar.repair.audit import AuditSnapshot, new_task
from magnetar.repair.rebalance.move_rules import check_moves
from magnetar.repair.rebalance.planner import plan
from testing.snapshots import DISK, REVISION, after, bookie, ledger, moved, snapshot

QUORUMS = [(2, 2), (3, 2), (3, 2), (3, 3), (4, 2), (4, 3), (5, 2), (5, 3)]


def generated(seed, *, fullest=DISK // 12):
    """Returns the bookies, the names of the writable ones, and a write quorum and an ack quorum that they can meet."""
    rng = random.Random(seed)
    while True:
        hosts = [rack + host for rack in "xyz"[: rng.randint(1, 3)] for host in "abc"[: rng.randint(1, 3)]]
        names = [f"{host}{disk}" for host in hosts for disk in range(rng.randint(1, 3))]
        bookies = [
            replace(
                bookie(name, rack=name[0], free=rng.choice([DISK, DISK // 2, fullest])),
                node=name[:2],
                cordoned=rng.random() < 0.25,
                state=BookieState.READ_ONLY if rng.random() < 0.1 else BookieState.WRITABLE,
            )
            for name in sorted(rng.sample(names, min(9, len(names))))
        ]
        writable = [one.bookie_id for one in bookies if one.state is BookieState.WRITABLE]
        size, ack_quorum = rng.choice(QUORUMS)
        if len(writable) > size:
            return rng, bookies, writable, size, ack_quorum


def preference(rng, names):
    order = {name: rng.random() for name in names}
    return Preference(rng.sample(names, rng.randint(0, len(names))), rng.choice([None, lambda name: (order[name],)]))


def excess(members, ack_quorum):
    """Returns how many copies would have to leave the racks, and the hosts, until none has an ack quorum."""
    counts = (Counter(name[:length] for name in members).values() for length in (1, 2))
    return tuple(sum(max(0, count - ack_quorum + 1) for count in some) for some in counts)


def least(choices, ack_quorum):
    """Returns the lowest excess of the racks and the lowest of the hosts, each over all choices."""
    return tuple(map(min, zip(*(excess(members, ack_quorum) for members in choices), strict=True)))


def record_of(number, members, ack_quorum):
    return replace(ledger(number, members), ack_quorum=ack_quorum)


def test_a_new_ledger_has_the_least_exposure_and_is_not_ended_for_it():
    for seed in range(300):
        rng, bookies, writable, size, quorum = generated(seed)
        wishes = {"preference": preference(rng, writable), "rack": rng.choice([None, "x", "z"])}
        chosen = choose_ensemble(Quorum(size, size, quorum), bookies, 1, rng, **wishes)
        assert excess(chosen, quorum) == least(combinations(writable, size), quorum), seed
        assert not could_gain_rack(record_of(1, chosen, quorum), bookies), seed


def test_an_open_ledger_with_avoidable_exposure_is_ended():
    for seed in range(300):
        rng, bookies, writable, size, quorum = generated(seed)
        members = rng.sample(writable, size)
        if excess(members, quorum) != least(combinations(writable, size), quorum):
            assert could_gain_rack(record_of(1, members, quorum), bookies), seed


def test_spares_have_the_least_exposure():
    for seed in range(300):
        rng, bookies, writable, size, quorum = generated(seed)
        members = rng.sample(writable, size)
        failed = rng.sample(range(size), rng.randint(1, min(size, len(writable) - size)))
        kept = [name for slot, name in enumerate(members) if slot not in failed]
        spares = choose_replacements(
            Quorum(size, size, quorum), members, failed, bookies, 1, rng, preference=preference(rng, writable)
        )
        choices = ([*kept, *some] for some in combinations(set(writable) - set(members), len(failed)))
        assert excess([*kept, *spares.values()], quorum) == least(choices, quorum), seed


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 300), marks=pytest.mark.long)])
def test_a_striped_ledger_has_the_least_exposure_of_racks_and_then_of_hosts(seeds):
    for seed in seeds:
        rng, bookies, writable, *_ = generated(seed)
        writable, write_quorum = writable[:6], rng.choice([2, 3])
        bookies, size = [one for one in bookies if one.bookie_id in writable], write_quorum + rng.choice([1, 2])
        if size > len(writable):
            continue

        def exposed(members, size=size, write_quorum=write_quorum):
            sets = [(members * 2)[first : first + write_quorum] for first in range(size)]
            return tuple(map(sum, zip(*(excess(one, 2) for one in sets), strict=True)))

        chosen = choose_ensemble(Quorum(size, write_quorum, 2), bookies, 1, rng, preference=preference(rng, writable))
        assert exposed(chosen) == min(map(exposed, permutations(writable, size))), seed


def test_repair_has_the_least_exposure():
    for seed in range(300):
        rng, bookies, writable, size, quorum = generated(seed, fullest=DISK // 8)
        lost, *kept = members = rng.sample(writable, size)
        living = {one.bookie_id: one for one in bookies if one.bookie_id != lost}
        losses = {lost: Loss(lost, 0, given_up=True)}
        cluster = AuditSnapshot(
            living, frozenset({*living, lost}), frozenset(), frozenset(), losses, RepairSettings(), 0
        )
        target = new_task(cluster, record_of(1, members, quorum), lost, CopyReason.LOST, Counter(), rng).target
        choices = ([*kept, name] for name in writable if name not in members)
        assert excess([*kept, target], quorum) == least(choices, quorum), seed


def test_an_added_copy_has_the_least_exposure():
    for seed in range(100):
        rng, bookies, writable, size, quorum = generated(seed, fullest=DISK // 8)
        members, promises = rng.sample(writable, size - 1), Promises({1: Replicas(size, size, quorum)})
        [move] = plan(snapshot(bookies, [ledger(1, members)], promises=promises)).moves
        choices = ([*members, name] for name in writable if name not in members)
        assert (move.source, excess([*members, move.target], quorum)) == (NEW_COPY, least(choices, quorum)), seed


@pytest.mark.parametrize("drains", [False, True])
@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 400), marks=pytest.mark.long)])
def test_a_plan_ends_with_the_least_exposure_and_only_a_drain_adds_to_it(seeds, drains):
    for seed in seeds:
        rng, bookies, writable, size, quorum = generated(seed, fullest=DISK // 8)
        cluster = snapshot(bookies, [record_of(n + 1, rng.sample(writable, size), quorum) for n in range(12)])
        drain = [writable.pop(rng.randrange(len(writable)))] if drains else []
        moves = plan(cluster, drain=drain).moves
        assert check_moves(cluster, moves, REVISION, drain).moves == list(moves), seed
        records = {one.ledger_id: one for one in cluster.ledgers}
        for move in moves if not drains else ():
            before, records[move.ledger_id] = records[move.ledger_id], moved(records[move.ledger_id], move)
            old, new = excess(before.bookies(), quorum), excess(records[move.ledger_id].bookies(), quorum)
            assert (new[0] <= old[0], new[1] <= old[1]) == (True, True), (seed, move)
        best = least(combinations(writable, size), quorum)
        assert {excess(one.bookies(), quorum) for one in after(cluster, moves).ledgers} == {best}, seed
