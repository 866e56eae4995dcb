"""Every write set of a striped ensemble spans as many racks and hosts as an exhaustive search finds."""

import random
from dataclasses import replace
from itertools import permutations

import pytest

from magnetar.ledger.placement.ensemble import (
    choose_ensemble,
    choose_replacements,
    could_gain_rack,
    hosts_of,
    lacks_racks,
    racks_of,
)
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import BookieRegistration, LedgerRecord
from magnetar.repair.rebalance.planner import plan
from testing.snapshots import after, bookie, ledger, snapshot


def in_racks(*sizes: int) -> list[BookieRegistration]:
    return [bookie(f"{rack}{n}", rack=rack) for rack, size in zip("abcd", sizes, strict=False) for n in range(size)]


def on_hosts(*sizes: int) -> list[BookieRegistration]:
    return [replace(one, rack="", node=one.rack) for one in in_racks(*sizes)]


def striped(number: int, ensemble: tuple[str, ...], write_quorum: int) -> LedgerRecord:
    return replace(ledger(number, ensemble), write_quorum=write_quorum, ack_quorum=2)


def spread(ensemble: tuple[str, ...], write_quorum: int) -> int:
    """Counts the racks or hosts of each write set. A bookie's name begins with its place."""
    size = len(ensemble)
    return sum(len({ensemble[(first + n) % size][0] for n in range(write_quorum)}) for first in range(size))


@pytest.mark.parametrize("located", [in_racks, on_hosts])
@pytest.mark.parametrize("sizes", [(2, 2, 2), (3, 3), (4, 1, 1), (3, 2, 1), (2, 2, 1, 1)])
def test_a_new_ensemble_is_the_best_and_is_never_ended_for_its_spread(located, sizes: tuple[int, ...]) -> None:
    bookies = located(*sizes)
    for size, write_quorum in ((3, 2), (4, 2), (4, 3), (5, 2), (5, 3), (6, 2), (6, 3)):
        best = max(spread(one, write_quorum) for one in permutations([one.bookie_id for one in bookies], size))
        for seed in range(4):
            ensemble = choose_ensemble(Quorum(size, write_quorum, 2), bookies, 1, random.Random(seed))
            assert (len(set(ensemble)), spread(ensemble, write_quorum)) == (size, best), ensemble
            record = striped(1, ensemble, write_quorum)
            assert not could_gain_rack(record, bookies)
            assert not lacks_racks(record, racks_of(bookies))
            assert not hosts_of(bookies).could_spread(record)


def test_neighbours_in_one_rack_are_found_although_the_ensemble_spans_all_racks() -> None:
    bookies, record = in_racks(2, 2, 2), striped(1, ("a0", "a1", "b0", "c0"), 2)
    assert could_gain_rack(record, bookies)
    assert lacks_racks(record, racks_of(bookies))


def test_a_replacement_avoids_the_racks_of_its_neighbours() -> None:
    ensemble, bookies = ("a0", "b0", "b1", "c0", "c1"), in_racks(2, 3, 3)
    for seed in range(10):  # Rack a has the fewest members, but only rack c differs from both neighbours.
        assert choose_replacements(Quorum(5, 2, 2), ensemble, [1], bookies, 1, random.Random(seed)) == {1: "c2"}


@pytest.mark.parametrize("located", [in_racks, on_hosts])
def test_a_plan_spreads_old_write_sets_and_keeps_them_spread(located) -> None:
    bookies, rng = located(3, 3, 3), random.Random(1)
    names = [one.bookie_id for one in bookies if not one.bookie_id.endswith("2")]
    before = snapshot(bookies, [striped(number, tuple(rng.sample(names, 4)), 2) for number in range(1, 41)])
    assert any(spread(one.fragments[0].bookies, 2) < 8 for one in before.ledgers)
    found = plan(before)
    assert {spread(one.fragments[0].bookies, 2) for one in after(before, found.moves).ledgers} == {8}
    assert found.skew_after < found.skew_before
