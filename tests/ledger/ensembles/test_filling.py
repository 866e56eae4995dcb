"""The disks fill evenly although each broker writes to few of them. `testing/placement_model.py` has the model."""

from dataclasses import replace

import pytest
from performance.placement_filling import DISK_BYTES, LONG, QUICK, Cluster, fill, model_of
from performance.placement_month import month

from magnetar.ledger.ensembles.leads import Leads, Outlook
from testing.placement_model import Bookie, Model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("brokers", "bookies", "days"),
    [(1, 18, 6), pytest.param(3, 100, 30, marks=pytest.mark.long), pytest.param(10, 100, 12, marks=pytest.mark.long)],
)
def test_rotation_keeps_every_bookie_near_its_share(brokers, bookies, days):
    current, at_random = (month(brokers, days, bookies, is_random=is_random) for is_random in (False, True))

    assert current["deviation"] < 0.10
    assert current["moved"] < 0.05
    assert current["segments"] < 1.2 * at_random["segments"]
    assert current["in_use"] < at_random["in_use"] / 2


def check(cluster, seed):
    found = fill(model_of(cluster, seed), bursts=cluster.bursts)
    assert found["lead"] < 0.15
    assert found["fullest"] < 0.95, "a bookie would be read-only while others have room"
    return found


@pytest.mark.parametrize("name", QUICK)
def test_no_disk_runs_ahead_of_its_even_share(name):
    assert check(QUICK[name], 0)["moves"] < 20


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", QUICK | LONG)
def test_no_disk_runs_ahead_at_any_ratio_of_shards_segments_and_disks(name, seed):
    check((QUICK | LONG)[name], seed)


def test_disks_fill_unevenly_if_no_segment_ends_early(monkeypatch):
    monkeypatch.setattr(Leads, "due_pass", lambda *_: None)

    assert fill(model_of(QUICK["three racks"]))["lead"] > 0.15


@pytest.mark.parametrize(
    ("bookies", "shards", "seed"), [(9, 100, 0), *(pytest.param(30, 400, n, marks=pytest.mark.long) for n in range(3))]
)
def test_twenty_brokers_that_decide_at_once_neither_herd_nor_oscillate(bookies, shards, seed):
    """All brokers begin on the same three bookies, and no segment ends by itself."""
    model = model_of(Cluster(bookies, shards, brokers=20, racks="abc", fill_s=450 / bookies, segments=0.5), seed)
    later = [model.bookies.pop(name) for name in list(model.bookies)[3:]]
    model.run(1).add(*later)
    found = fill(model)

    assert found["lead"] < 0.15
    assert found["peak"] < 2.5, "a herd would give a bookie a third of all writes"
    assert found["moves"] < 6, "shards that follow the emptiest disks would move at least 20 times"


@pytest.mark.parametrize("place", ["rack", "host"])
def test_segments_stay_on_a_full_bookie_that_is_the_only_one_of_its_rack_or_host(place):
    small = Bookie("small", size_bytes=DISK_BYTES, **{place: "x"})
    large = [Bookie(f"large{n}", size_bytes=100 * DISK_BYTES, **{place: "yz"[n % 2]}) for n in range(4)]
    model = Model([small, *large], [[DISK_BYTES / 1000] * 10]).run(88)

    assert small.stored_bytes > 0.87 * DISK_BYTES
    assert not model.moves


def test_no_segment_ends_among_bookies_that_share_a_file_system():
    bookies = [
        replace(Bookie(name, size_bytes=100, stored_bytes=80).registration(), disk_stored_bytes=stored, disk_id="one")
        for name, stored in zip("abcd", (27, 27, 26, 0), strict=True)
    ]

    assert not Outlook(bookies, {}, dict.fromkeys("abc", 1.0)).ahead
    assert Outlook([*bookies, Bookie("e", size_bytes=100).registration()], {}, {}).ahead == set("abcd")


def test_saturated_bookies_share_the_writes_until_a_disk_has_little_space_left():
    """Three bookies join three saturated ones whose disks are 40 % full."""
    old = [Bookie(f"old{n}", size_bytes=1e9, stored_bytes=4e8, bytes_per_s=3e6) for n in range(3)]
    new = [Bookie(f"new{n}", size_bytes=1e9, bytes_per_s=3e6) for n in range(3)]
    model = Model(old, [[200e3] * 96]).run(10)
    model.add(*new)

    assert model.run(25).rate > 1.8 * 3e6
    moves = model.moves.total()
    assert model.run(40).moves.total() == moves
    while min(bookie.stored_bytes for bookie in new) < 6e8:
        model.step()
    assert max(bookie.stored_bytes for bookie in old) < 8e8
    assert model.moves.total() < moves + 5 * 96
