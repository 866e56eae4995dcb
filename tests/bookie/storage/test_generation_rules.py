"""The pure parts of the layout with generations: its stored format, runs, and the choice of extents to rewrite."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.bookie.storage.entry_store import RewriteGoal
from magnetar.bookie.storage.generations import extents, keys
from magnetar.bookie.storage.generations.extents import Extent, plan
from magnetar.bookie.storage.generations.keys import Marker
from magnetar.bookie.storage.generations.runs import FAMILY_BIT, OpenRuns, Run


def test_the_stored_format_is_fixed():
    run, extent = Run(3, 4, 2 * FAMILY_BIT | 5, 6), Extent(1, 2, 3, 4, 5)
    u64 = [f"{number:016x}" for number in range(8)]
    assert keys.ENTRY_KEY.pack(1, 2, 3).hex() == "00000001" + u64[2] + u64[3]
    marker = keys.marker_key(1) + keys.encode_marker(Marker(2, 3, 4))
    assert marker.hex() == "00000001" + "ff" * 16 + "".join(u64[2:5])
    assert (keys.run_key(7, 4) + keys.encode_run(run)).hex() == "72" + u64[7] + u64[4] + u64[3] + "80000005" + u64[6]
    assert keys.garbage_key(5, 7, 4).hex() == "6700000005" + u64[7] + u64[4]
    assert (keys.extent_key(1) + keys.encode_extent(extent)).hex() == "650000000100000002" + "".join(u64[3:6])
    assert keys.deleted_key(7).hex() == "64" + u64[7]
    assert keys.decode_run(keys.garbage_key(5, 7, 4), keys.encode_run(run)) == run
    assert keys.decode_extent(keys.extent_key(1), keys.encode_extent(extent)) == extent


@pytest.mark.parametrize(
    ("other", "complete"), [(Marker(200, 1, 100), 220), (Marker(150, 1, 100), 150), (Marker(20), 100)]
)
def test_groups_are_complete_only_up_to_a_gap_in_the_other_family(other, complete):
    assert keys.last_complete_group([Marker(220, 101, 200), other]) == complete


@given(st.lists(st.lists(st.integers(0, 20), max_size=15), max_size=4))
def test_open_runs_name_the_newest_generation_of_each_entry_and_account_for_every_byte(generations):
    opened, newest = OpenRuns(), {}
    for generation, entry_ids in enumerate(generations):
        opened.add(generation, [(7, entry_id, bytes(entry_id)) for entry_id in entry_ids])
        newest |= dict.fromkeys(entry_ids, generation)
    runs = opened.ledgers.get(7, [])
    assert [(n, run.generation) for run in runs for n in range(run.first, run.last + 1)] == sorted(newest.items())
    everything = runs + [run for _, run in opened.garbage]
    for generation, size_bytes in opened.sizes.items():
        assert sum(run.size_bytes for run in everything if run.generation == generation) == size_bytes


def planned(garbage, sizes=None, stuck=(), **goal):
    """Returns the generations of each step, for extents of 100 bytes whose garbage arose at their generation's time."""
    sizes = sizes or [100] * len(garbage)
    some = [Extent(n, n, size, dead, n + 1 if dead else 0) for n, (size, dead) in enumerate(zip(sizes, garbage))]  # noqa: B905
    goal = RewriteGoal(**{"garbage_share": 0.15, "room_bytes": 1000} | goal)
    return [[extent.first for extent in step] for step in plan(some, goal, 100, lambda one: one.first in stuck)]


def test_the_extents_with_the_most_garbage_go_first_until_the_limit_is_met():
    assert planned([10, 0, 60, 0, 55, 0, 30]) == [[2], [4]]
    assert planned([10, 0, 60, 0, 0, 0, 20, 0]) == []


def test_almost_empty_extents_are_always_rewritten_and_neighbours_together():
    assert planned([95, 100, 90, 0, 89], garbage_share=10) == [[0, 1, 2]]


def test_old_garbage_is_removed_however_thin_it_is():
    assert planned([1, 0, 1, 0, 1], deleted_until_us=3) == [[0], [2]]


def test_a_step_fits_into_the_room_and_avoids_stuck_extents():
    assert planned([50, 70, 80, 100], room_bytes=30) == [[2, 3], [1]]
    assert planned([100, 100, 100], room_bytes=0, stuck=[1]) == [[0], [2]]


def test_tiny_neighbours_are_merged_when_there_are_enough_of_them():
    assert planned([0] * 8, [100] + [5] * 7) == []
    assert planned([0] * 9, [100] + [5] * 8) == [[*range(1, 9)]]


def test_a_store_with_too_many_extents_merges_its_smallest(monkeypatch):
    sizes = [5000, 100, 100, 100, 100, 5000]
    assert planned([0] * 6, sizes) == []
    monkeypatch.setattr(extents, "EXTENTS_MAX", 5)
    assert planned([0] * 6, sizes) == [[1, 2, 3, 4]]


def test_no_step_spans_both_families_and_those_of_a_family_are_together():
    generations = 1, 2, 3, FAMILY_BIT | 4, FAMILY_BIT | 5
    some = [Extent(n, n, 100, dead, 1) for n, dead in zip(generations, (99, 0, 91, 95, 0), strict=True)]
    steps = plan(some, RewriteGoal(10, 1000), 100, lambda _: False)
    assert [[extent.first for extent in step] for step in steps] == [[1], [3], [FAMILY_BIT | 4]]
