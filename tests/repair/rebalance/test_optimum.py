"""Compares plans with the optimum that SciPy's solver finds for generated clusters.

The solver may split segments. No plan can beat that optimum, so the bounds also hold for whole segments.
"""

import os
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

import pytest

from magnetar.repair.rebalance.move_rules import check_moves
from magnetar.repair.rebalance.planner import plan
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from testing.snapshots import REVISION, after, bookie, ledger, snapshot

pytestmark = pytest.mark.slow

SEGMENT = 64 << 20
SEEDS = 40 * int(os.environ.get("EXAMPLES_FACTOR", "1"))


def generated(seed: int) -> tuple[LedgerSnapshot, list[str]]:
    """Returns a cluster with some empty bookies, and the bookies to drain."""
    rng = random.Random(seed)
    racks, names = rng.randint(1, 5), [f"k{n}" for n in range(rng.randint(4, 12))]
    rack_of = {name: f"r{n if n < racks else rng.randrange(racks)}" for n, name in enumerate(names)}
    old = names[: rng.randint(3, len(names))]
    drain = rng.sample(old, min(len(names) - 4, rng.choice([0, 0, 1, 2])))
    copies, smallest = rng.choice([[3], [2], [1, 3], [1, 2, 3, 4]]), rng.choice([SEGMENT, SEGMENT // 2, 1000])
    ledgers = []
    for number in range(1, rng.randint(40, 200)):
        members: list[str] = []
        for _ in range(min(len(old), rng.choice(copies))):
            used = Counter(rack_of[name] for name in members)
            members.append(min((n for n in old if n not in members), key=lambda n: (used[rack_of[n]], rng.random())))
        record = ledger(number, members, length=rng.randint(smallest, SEGMENT))
        ledgers.append(replace(record, write_quorum=min(len(members), 3)))
    bookies = []
    for name in names:
        disk = rng.choice([1, 1, 2, 3, 8]) * 300 * SEGMENT
        other = rng.choice([0, 0, 0, disk // 20]) if name != "k0" else 0
        bookies.append(replace(bookie(name, rack=rack_of[name], disk=disk, free=disk - other), disk_stored_bytes=0))
    return snapshot(bookies, ledgers), drain


def optimum(cluster: LedgerSnapshot, drain: list[str], loads: Mapping[str, int] | None = None) -> float:
    """Returns the lowest used fraction of the fullest disk, or the fewest bytes that must move to reach `loads`."""
    optimize, sparse = pytest.importorskip("scipy.optimize"), pytest.importorskip("scipy.sparse")
    bookies = [one for one in cluster.bookies.values() if one.bookie_id not in drain]
    racks = sorted({one.rack for one in bookies})
    rows: list[tuple[dict[int, float], float, float]] = []
    costs = [0.0 if loads else 1.0]  # Variable 0 is the used fraction. The others say who stores which ledger.
    stored: list[dict[int, float]] = [{} for _ in bookies]
    for record in cluster.ledgers:
        size, copies, first = max(record.bytes_held().values()) / SEGMENT, record.ensemble_size, len(costs)
        for number, one in enumerate(bookies):
            stored[number][first + number] = size
            costs.append(size if loads and one.bookie_id not in record.bookies() else 0.0)
        rows.append((dict.fromkeys(range(first, len(costs)), 1.0), copies, copies))
        for rack in racks:
            in_rack = {first + number: 1.0 for number, one in enumerate(bookies) if one.rack == rack}
            # Any three of four striped copies are a write set, which must not be within one of several racks.
            most = max(2, copies - (len(bookies) - len(in_rack))) if record.is_striped else copies
            rows.append((in_rack, 0, 1) if copies <= len(racks) else (in_rack, 1, most))
    for one, row in zip(bookies, stored, strict=True):
        total, free = one.disk_total_bytes / SEGMENT, one.disk_free_bytes / SEGMENT
        rows.append(
            (row, 0, loads[one.bookie_id] / SEGMENT + 1e-6) if loads else ({**row, 0: -total}, -total, free - total)
        )
    cells = [(value, number, column) for number, (row, _, _) in enumerate(rows) for column, value in row.items()]
    values, *places = zip(*cells, strict=True)
    _, lowest, highest = zip(*rows, strict=True)
    limits = optimize.LinearConstraint(sparse.coo_array((values, tuple(places))), lowest, highest)
    result = optimize.milp(costs, constraints=limits, bounds=optimize.Bounds(0, 1))
    assert result.success, result.message
    return float(result.fun * (SEGMENT if loads else 1))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_one_plan_comes_close_to_the_optimum_and_moves_little_more_than_it_must(seed: int) -> None:
    cluster, drain = generated(seed)
    found = plan(cluster, drain=drain)
    # The moves of a striped ledger keep their order, because its copies are not interchangeable.
    striped = {one.ledger_id for one in cluster.ledgers if one.is_striped}
    ordered = [move for move in found.moves if move.ledger_id in striped]
    for moves in (found.moves, [*ordered, *(move for move in found.moves[::-1] if move.ledger_id not in striped)]):
        assert check_moves(cluster, moves, REVISION, drain).moves == list(moves)
    loads: Counter[str] = Counter()
    for record in after(cluster, found.moves).ledgers:
        loads.update(record.bytes_held())
    assert not loads.keys() & set(drain)
    fullest = optimum(cluster, drain)
    for name, load in loads.items():
        one = cluster.bookies[name]
        assert (load + (1 - fullest) * one.disk_total_bytes - one.disk_free_bytes) / SEGMENT <= 2, name
    assert found.size_bytes / max(1, optimum(cluster, drain, loads)) <= 1.1
    assert plan(replace(after(cluster, found.moves), draining=drain)).size_bytes / SEGMENT <= 2
