"""The planner of moves: the rules of every plan, its result, and that it moves little."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.ledger.placement.ensemble import lacks_racks
from magnetar.metadata.model.records import (
    VACANT,
    BookieRegistration,
    BookieState,
    CopyMove,
    Goal,
    LedgerRecord,
    MoveState,
)
from magnetar.repair.rebalance.move_rules import check_moves, objection
from magnetar.repair.rebalance.planner import TOLERANCE, plan
from magnetar.repair.rebalance.progress import reverse
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from testing.snapshots import DISK, REVISION, after, bookie, ledger, moved, snapshot


def objections(cluster: LedgerSnapshot, moves: Sequence[CopyMove], revision: int) -> list[str]:
    checked = check_moves(cluster, moves, revision)
    return [*checked.objections, *checked.obsolete, *checked.short_bytes]


def bookies_abcd(**racks: str) -> list[BookieRegistration]:
    return [bookie(name, rack=racks.get(name, "")) for name in "abcd"]


def three_filled_and_one_empty(ledgers: int = 400) -> LedgerSnapshot:
    return snapshot(bookies_abcd(), [ledger(n, "abc") for n in range(1, ledgers + 1)])


# The result, and its cost.


def test_an_empty_bookie_gets_its_share_and_not_a_ledger_more_than_needed() -> None:
    found = plan(three_filled_and_one_empty())
    assert found.skew_before == 1.0
    assert found.skew_after <= TOLERANCE
    assert {move.target for move in found.moves} == {"d"}
    assert 300 * (1 - TOLERANCE) * (64 << 20) - (64 << 20) <= found.size_bytes <= 300 * (64 << 20)


def test_an_even_cluster_has_nothing_to_do() -> None:
    done = after(three_filled_and_one_empty(), plan(three_filled_and_one_empty()).moves)
    assert plan(done).moves == ()
    assert plan(snapshot([], [])).moves == ()
    assert plan(snapshot(bookies_abcd(), [])).skew_after == 0


def test_disks_of_different_sizes_fill_up_at_the_same_time() -> None:
    bookies = [*bookies_abcd()[:3], bookie("d", disk=DISK // 2)]
    found = plan(snapshot(bookies, [ledger(n, "abc") for n in range(1, 701)]))
    shares = {share.bookie_id: share.after / (64 << 20) for share in found.shares}
    assert abs(shares["d"] - 300) <= 300 * TOLERANCE + 1
    assert abs(shares["a"] - 600) <= 600 * TOLERANCE + 1


def test_by_segments_each_bookie_gets_the_same_number_and_the_small_ones_move() -> None:
    ledgers = [ledger(n, "abc", length=(1 << 10) if n % 2 else (64 << 20)) for n in range(1, 401)]
    found = plan(snapshot(bookies_abcd(), ledgers), Goal.SEGMENTS)
    assert [share.even for share in found.shares] == [300] * 4
    assert found.skew_after <= TOLERANCE
    assert sum(1 for move in found.moves if move.size_bytes == 1 << 10) == 200


def test_large_ledgers_move_first() -> None:
    ledgers = [ledger(n, "abc", length=(64 << 20) if n % 5 == 0 else (4 << 20)) for n in range(1, 501)]
    found = plan(snapshot(bookies_abcd(), ledgers))
    sizes = Counter(move.size_bytes >> 20 for move in found.moves)
    assert sizes == {64: 3 * 31, 4: 3 * 4}, "each source gives up 2,000 MiB"


def test_ledgers_that_leave_a_bookie_were_written_together_and_last() -> None:
    found = plan(three_filled_and_one_empty())
    by_source = {source: [move.ledger_id for move in found.moves if move.source == source] for source in "abc"}
    for ledgers in by_source.values():
        assert ledgers == list(range(ledgers[0], ledgers[0] - len(ledgers), -1))
    assert found.moves[0].ledger_id == 400


def test_of_two_brokers_with_ids_of_their_own_what_was_written_at_the_same_time_leaves_together() -> None:
    ledgers = [ledger(block + n, "abc", created_us=2 * n + (block > 0)) for block in (0, 1000) for n in range(1, 201)]
    created = {one.ledger_id: one.created_us for one in ledgers}
    found = plan(snapshot(bookies_abcd(), ledgers))
    for source in "abc":
        times = [created[move.ledger_id] for move in found.moves if move.source == source]
        assert times == list(range(times[0], times[0] - len(times), -1))
    assert created[found.moves[0].ledger_id] == 401


def test_full_segments_that_are_a_little_larger_or_smaller_are_of_one_size() -> None:
    ledgers = [ledger(n, "abc", length=(64 << 20) + (n % 3 - 1) * 4096, created_us=n) for n in range(1, 401)]
    found = plan(snapshot(bookies_abcd(), ledgers))
    assert [move.ledger_id for move in found.moves[:90]] == list(range(400, 310, -1))


def test_bookies_of_one_rack_share_what_it_must_hold() -> None:
    start = snapshot(bookies_abcd(a="r1", b="r2", c="r3", d="r3"), [ledger(n, "abc") for n in range(1, 101)])
    found = plan(start)
    assert [share.after // (64 << 20) for share in found.shares] == [100, 100, 50, 50]
    again = plan(after(start, found.moves))
    assert again.moves == ()
    assert again.skew_before == 0
    assert not any("create another plan" in note for note in again.notes)


def test_a_budget_of_bytes_is_kept() -> None:
    found = plan(three_filled_and_one_empty(), max_bytes=10 * (64 << 20) + 5)
    assert found.size_bytes == 10 * (64 << 20)
    assert any("create another plan" in note for note in found.notes)


def test_a_budget_below_the_smallest_segment_is_refused_with_the_size_that_it_needs() -> None:
    limit = (64 << 20) - 1
    found = plan(three_filled_and_one_empty(), max_bytes=limit)
    assert (found.moves, found.skew_before, found.skew_after) == ((), 1.0, 1.0)
    [note] = found.notes
    assert note.endswith(f"max_bytes=`{limit}` smallest_bytes=`{64 << 20}`)")
    assert len(plan(three_filled_and_one_empty(), max_bytes=64 << 20).moves) == 1


def test_only_ledgers_of_the_topics_shards_move() -> None:
    ledgers = [ledger(n, "abc", shard_id=1 + n % 2) for n in range(1, 401)]
    found = plan(snapshot(bookies_abcd(), ledgers), shards={2})
    assert found.moves
    assert all(move.ledger_id % 2 for move in found.moves)


@pytest.mark.parametrize("bookies", [5, 6, 7, 9, 20])
def test_one_plan_evens_out_any_number_of_new_bookies(bookies: int) -> None:
    names = "abcdefghijklmnopqrst"[:bookies]
    start = snapshot([bookie(name) for name in names], [ledger(n, "abc") for n in range(1, 421)])
    found = plan(start)
    assert {share.after // (64 << 20) for share in found.shares} == {1260 // bookies}
    assert len(found.moves) == 1260 // bookies * (bookies - 3)
    assert plan(after(start, found.moves)).moves == ()


def test_a_small_disk_is_filled_like_the_large_disk_in_its_rack() -> None:
    disks = {"a": ("r1", 1), "d": ("r1", 7), "b": ("r2", 28), "c": ("r3", 28)}
    bookies = [bookie(name, rack=rack, disk=size * DISK) for name, (rack, size) in disks.items()]
    found = plan(snapshot(bookies, [ledger(n, "dbc" if n % 4 else "abc") for n in range(1, 161)]))
    assert [share.after // (64 << 20) for share in found.shares] == [20, 160, 160, 140]
    assert found.skew_after == 0


def test_equal_bookies_of_a_rack_get_equal_loads_whatever_the_amount_of_data() -> None:
    bookies = [bookie(n, rack=r, disk=DISK if r == "x" else 6 * DISK) for n, r in zip("abcd", "xyzx", strict=True)]
    for count in range(60, 80):
        a, _, _, d = plan(snapshot(bookies, [ledger(n, "abc", length=70_001 + n) for n in range(count)])).shares
        assert abs(a.after - d.after) < 71_000


def test_a_disk_that_other_files_fill_gives_up_its_segments() -> None:
    bookies = [bookie("a"), bookie("b", free=DISK // 7)]
    found = plan(snapshot(bookies, [ledger(n, "a" if n % 4 else "b") for n in range(1, 41)]))
    assert [move.target for move in found.moves] == ["a"] * 10
    assert "b has a smaller share, because other files use more of its disk" in found.notes


def test_space_that_a_source_has_not_freed_yet_causes_no_more_moves() -> None:
    bookies = [replace(bookie("a", free=DISK // 2), disk_stored_bytes=DISK // 2), bookie("b")]
    assert plan(snapshot(bookies, [ledger(n, "ab"[n % 2]) for n in range(40)])).moves == ()


def test_bookies_that_share_a_disk_get_equal_loads() -> None:
    stored = {"a": DISK // 4, "b": 0}
    bookies = [replace(bookie(n, free=DISK // 2), disk_stored_bytes=stored[n], disk_id="one") for n in stored]
    found = plan(snapshot(bookies, [ledger(n, "a", length=DISK // 160) for n in range(40)]))
    assert len(found.moves) == 20
    assert {share.used_after for share in found.shares} == {0.5}


def test_open_segments_count_as_load_and_are_named() -> None:
    ledgers = [ledger(n, "a", length=100) for n in range(10)]
    found = plan(snapshot([bookie("a"), bookie("b")], ledgers, open_bytes={"a": 600}))
    assert [(share.before, share.after) for share in found.shares] == [(1600, 800), (0, 800)]
    assert found.notes[0].startswith("38% of the data is in open segments")


def test_the_skew_counts_open_segments_although_they_cannot_move():
    found = plan(snapshot(bookies_abcd(), []).with_open(ledger(n, "abc", length=100) for n in range(4)))

    assert [(share.after, share.even) for share in found.shares] == [(400, 300)] * 3 + [(0, 300)]
    assert (found.skew_before, found.skew_after, found.moves) == (1.0, 1.0, ())
    assert found.notes[0].startswith("100% of the data is in open segments")


def test_open_segments_keep_their_racks_in_the_even_shares():
    start = snapshot(bookies_abcd(a="x", b="y", c="z", d="z"), [])
    found = plan(start.with_open(ledger(n, "abc", length=100) for n in range(4)))

    assert [share.even for share in found.shares] == [400, 400, 200, 200]


def test_a_rollback_leaves_out_a_move_whose_target_had_another_fragment():
    ledgers = [ledger(number, "abc", "abd") for number in (1, 2)]
    ledgers = [replace(one, fragments=(one.fragments[0], replace(one.fragments[1], first_entry=5))) for one in ledgers]
    start = snapshot([*bookies_abcd(), bookie("e")], ledgers)
    moves = check_moves(start, [CopyMove(1, "c", "d", 0), CopyMove(2, "a", "e", 0)], REVISION).moves
    checked = check_moves(after(start, moves), reverse(replace(one, state=MoveState.DONE) for one in moves), None)
    assert [(one.ledger_id, one.source, one.target) for one in checked.moves] == [(2, "e", "a")]
    assert "d had a part of it before the move" in checked.objections[0]


def test_a_bookie_that_has_only_the_last_fragments_gets_the_copies_that_it_replaced():
    ledgers = [ledger(n, "abc", "abc".replace("abc"[n % 3], "d"), length=1000) for n in range(30)]
    ledgers = [replace(one, fragments=(one.fragments[0], replace(one.fragments[1], first_entry=9))) for one in ledgers]
    start = snapshot(bookies_abcd(), ledgers)
    found = plan(start)

    assert found.skew_before > 0.8
    assert found.skew_after < 0.05
    assert objections(start, found.moves, REVISION) == []
    held = sum((Counter(one.bytes_held()) for one in after(start, found.moves).ledgers), Counter())
    assert held == {share.bookie_id: share.after for share in found.shares}


def test_pending_copies_use_up_the_room_of_their_target() -> None:
    bookies = [bookie("a"), bookie("b", disk=1000)]
    start = snapshot(bookies, [ledger(1, "a", length=500), ledger(2, "a", length=500)])
    moves = [CopyMove(1, "a", "b", 0)]
    assert check_moves(start, moves, REVISION).short_bytes == {}
    later = replace(start, in_progress={2: [CopyMove(2, "a", "b", 0)]})
    assert check_moves(later, moves, REVISION).short_bytes == {"b": 60}


# Forbidden moves.


def test_draining_read_only_lost_or_unreachable_bookies_get_nothing() -> None:
    ledgers = [ledger(n, "abc") for n in range(1, 101)]
    others = bookies_abcd()[:3]
    for empty in (
        bookie("d", state=BookieState.READ_ONLY),
        bookie("d", state=BookieState.DRAINING),
        replace(bookie("d"), unreached_by=("broker0",)),
        bookie("d", free=DISK // 20),
    ):
        assert plan(snapshot([*others, empty], ledgers)).moves == ()
    assert plan(snapshot(bookies_abcd(), ledgers, draining={"d"})).moves == ()
    assert plan(snapshot(others, ledgers)).moves == ()


def test_a_bookie_whose_disk_was_replaced_gets_its_share_of_older_segments() -> None:
    start = snapshot([*bookies_abcd()[:3], bookie("d", floor=101)], [ledger(n, "abc") for n in range(1, 101)])
    found = plan(start)
    assert [move.target for move in found.moves] == ["d"] * 75
    assert objections(start, found.moves, REVISION) == []


def test_a_full_disk_is_relieved_and_the_others_share_what_it_cannot_take() -> None:
    bookies = [bookie("a", state=BookieState.READ_ONLY), *bookies_abcd()[1:]]
    relieved = plan(snapshot(bookies, [ledger(n, "abc") for n in range(1, 101)]))
    assert any(move.source == "a" for move in relieved.moves)
    bookies = [*bookies_abcd()[:3], bookie("d"), bookie("e", state=BookieState.READ_ONLY)]
    shared = plan(snapshot(bookies, [ledger(n, "abc") for n in range(1, 401)]))
    assert {share.bookie_id: share.even for share in shared.shares}["d"] == 300 * (64 << 20)
    assert shared.skew_after <= TOLERANCE


def test_ledgers_that_move_anyway_are_left_alone() -> None:
    ledgers = [ledger(1, "abc"), ledger(2, ("a", "b", VACANT)), ledger(3, "abx"), ledger(4, "abc")]
    found = plan(snapshot(bookies_abcd(), ledgers, busy={1: "it is being copied"}))
    assert {move.ledger_id for move in found.moves} <= {4}
    assert "skipped 1 segment because it is being copied" in found.notes
    assert any(note.startswith("skipped 2 segments with a copy that is in progress") for note in found.notes)


def test_a_move_never_leaves_a_ledger_in_fewer_racks() -> None:
    ledgers = [ledger(n, "abc") for n in range(1, 101)]
    found = plan(snapshot(bookies_abcd(a="r1", b="r2", c="r3", d="r3"), ledgers))
    assert {move.source for move in found.moves} == {"c"}
    two_fragments = [ledger(n, "abc", "bce") for n in range(1, 101)]
    bookies = [*bookies_abcd(a="r1", b="r2", c="r3", d="r1"), bookie("e", rack="r1")]
    # In the second fragment d, which shares e's rack, would replace b or c.
    assert all(move.source in "ae" for move in plan(snapshot(bookies, two_fragments)).moves)


def test_no_copy_goes_where_any_fragment_of_the_ledger_stands() -> None:
    found = plan(snapshot(bookies_abcd(), [ledger(n, "abc", "abd") for n in range(1, 101)]))
    assert found.moves == ()


# Racks that are gained.


def after_a_rack_was_away(ledgers: int = 9) -> LedgerSnapshot:
    """Everything is stored on a, b and c. d, which is alone in the third rack, has returned."""
    return snapshot(bookies_abcd(a="r1", b="r1", c="r2", d="r3"), [ledger(n, "abc") for n in range(1, ledgers + 1)])


@pytest.mark.parametrize("goal", [Goal.BYTES, Goal.SEGMENTS])
def test_a_rack_that_returned_gets_a_copy_of_everything_from_members_that_share_one(goal: Goal) -> None:
    start = after_a_rack_was_away()
    found = plan(start, goal)
    assert len(found.moves) == 9
    assert {move.target for move in found.moves} == {"d"}
    assert sorted(move.source for move in found.moves) == ["a"] * 5 + ["b"] * 4, "in turn"
    assert "the plan starts with 9 moves that spread a segment over more racks" in found.notes
    end = after(start, found.moves)
    assert all(racks_of(one, end.bookies) == [3] for one in end.ledgers)
    assert plan(end, goal).moves == (), "d has more than its share, and keeps it"


def test_a_rack_is_gained_though_all_is_even_and_by_the_bookie_that_lacks_most() -> None:
    names = {"a": "r1", "b": "r1", "c": "r2", "d": "r3", "e": "r3"}
    bookies = [bookie(name, rack=rack) for name, rack in names.items()]
    ledgers = [ledger(1, "abc"), ledger(2, "acd"), ledger(3, "bce"), ledger(4, "bcd"), ledger(5, "acd")]
    [move] = plan(snapshot(bookies, ledgers), tolerance=100.0).moves
    assert (move.ledger_id, move.target) == (1, "e")


def test_what_gains_a_rack_keeps_to_budget_topic_and_room() -> None:
    start = after_a_rack_was_away()
    some = plan(start, max_bytes=2 * (64 << 20) + 5)
    assert len(some.moves) == 2
    assert any("it exceeds what is left of --max-bytes (7)" in note for note in some.notes)
    assert [move.ledger_id for move in plan(start, shards={7}).moves] == []
    full = replace(start, bookies={**start.bookies, "d": bookie("d", rack="r3", free=DISK // 10 + (129 << 20))})
    assert len(plan(full).moves) == 2
    assert any("d has no disk space for it (7)" in note for note in plan(full).notes)


def test_ledgers_that_cannot_move_to_the_rack_they_lack_are_counted_with_the_reason() -> None:
    start = after_a_rack_was_away()
    for changed, reason in (
        ({"state": BookieState.READ_ONLY}, "d is read-only (9)"),
        ({"unreached_by": ("broker0",)}, "broker broker0 cannot reach d (9)"),
    ):
        d = replace(start.bookies["d"], **changed)  # type: ignore[arg-type]
        found = plan(replace(start, bookies={**start.bookies, "d": d}))
        [note] = [note for note in found.notes if "fewer racks than possible" in note]
        assert note.endswith(reason)
        assert found.moves == ()
    assert not any("racks" in note for note in plan(replace(start, draining={"d"})).notes), "there is no third rack"


def test_a_fragment_moves_to_the_rack_that_it_lacks_although_the_target_stores_other_fragments() -> None:
    start = snapshot(
        bookies_abcd(a="x", b="x", c="y", d="z"), [ledger(1, "acd", "bcd", "abc", "acd", "bcd", length=100)]
    )
    found = plan(start)
    assert found.moves == (CopyMove(1, "a", "d", 20),)
    assert objections(start, found.moves, REVISION) == []
    assert plan(after(start, found.moves)).moves == ()


def test_a_ledger_without_bytes_gains_its_rack_too_and_changes_no_share() -> None:
    start = replace(after_a_rack_was_away(), ledgers=[ledger(1, "abc", length=0)])
    found = plan(start, Goal.SEGMENTS)
    assert [move.target for move in found.moves] == ["d"]
    assert [share.after for share in found.shares] == [0] * 4


def test_bookies_without_a_rack_count_as_one_rack() -> None:
    assert not lacks_racks(ledger(1, "abc"), dict.fromkeys("abcd", ""))
    assert lacks_racks(ledger(1, "abc"), {"a": "", "b": "", "c": "", "d": "r1"})
    assert not lacks_racks(ledger(1, "abd"), {"a": "", "b": "", "c": "", "d": "r1"})
    assert not lacks_racks(ledger(1, "abx"), {"a": "", "b": "", "c": "", "d": "r1"}), "x is lost: it is repaired"
    assert lacks_racks(ledger(1, "abd", "abc"), {"a": "", "b": "", "c": "", "d": "r1"}), "one fragment is enough"


# A plan from an old snapshot.


def test_a_plan_holds_while_what_it_names_is_as_it_was() -> None:
    start = three_filled_and_one_empty(40)
    moves = plan(start).moves
    later = replace(start, revision=2000, ledgers=[*start.ledgers, ledger(900, "abc")])
    assert objections(later, moves, REVISION) == []


def test_a_stale_plan_is_refused_with_what_has_changed_for_bookies() -> None:
    start = three_filled_and_one_empty(4)
    moves = plan(start).moves
    assert [move.ledger_id for move in moves] == [4, 3, 2]
    joined = {**start.bookies, "e": bookie("e")}
    later = replace(
        start, revision=2000, ledgers=after(start, moves[1:2]).ledgers[:3], bookies=joined,
        sessions={**start.sessions, "e": 1500}, changed={**start.changed, 3: 1400}, busy={2: "operation 7 moves it"},
    )  # fmt: skip
    assert objections(later, moves, REVISION) == [
        "bookie e registered after the plan was created",
        "ledger 2: operation 7 moves it",
        "ledger 4: it was trimmed or deleted",
        "ledger 3: it was closed, moved or repaired after the plan was created",
    ]
    without_d = replace(start, bookies={name: b for name, b in start.bookies.items() if name != "d"})
    assert objections(without_d, moves[:1], REVISION) == ["ledger 4: d has no session"]
    assert "another" in objections(start, moves, REVISION + 1)[0]
    for away in (
        replace(start, draining={"a"}),
        replace(start, bookies={name: b for name, b in start.bookies.items() if name != "a"}),
    ):
        assert objections(away, moves[:1], REVISION) == [
            "ledger 4: a, which has a copy of it, is draining or has no session"
        ]


def test_a_plan_by_hand_is_held_to_the_same_rules() -> None:
    start = three_filled_and_one_empty(4)
    bad = [
        CopyMove(1, "a", "b", 5),
        CopyMove(2, "d", "d", 5),
        CopyMove(3, "x", "d", 5),
        CopyMove(4, "a", "d", 5),
        CopyMove(4, "b", "d", 5),
    ]
    assert objections(start, bad, REVISION) == [
        "ledger 1: b already has a copy of it",
        "ledger 2: d has no copy of it",
        "ledger 3: x has no copy of it",
        "ledger 4: the plan moves it more than once",
    ]


# Properties.

NAMES = "abcdefgh"


@st.composite
def clusters(draw: st.DrawFn) -> LedgerSnapshot:
    names = list(NAMES[: draw(st.integers(3, 8))])
    bookies = [
        bookie(
            name,
            rack=draw(st.sampled_from(["", "r1", "r2", "r3"])),
            state=draw(st.sampled_from([BookieState.WRITABLE] * 6 + [BookieState.READ_ONLY, BookieState.DRAINING])),
            disk=draw(st.sampled_from([DISK, DISK, DISK // 2])),
            floor=draw(st.sampled_from([0, 0, 0, 10])),
        )
        for name in names
    ]
    members = [*names, "lost"]
    ledgers = []
    for number in range(1, draw(st.integers(1, 25)) + 1):
        size = draw(st.integers(1, 3))
        ensembles = [
            draw(st.permutations(members).map(lambda order, size=size: order[:size]))
            for _ in range(draw(st.sampled_from([1, 1, 1, 2])))
        ]
        length = draw(st.sampled_from([0, 1, 1000, 64 << 20, 5 << 30]) | st.integers(1, 1 << 30))
        ledgers.append(ledger(number, *ensembles, length=length, shard_id=1 + number % 3))
    busy = dict.fromkeys(draw(st.sets(st.integers(1, 25), max_size=3)), "busy")
    return snapshot(bookies, ledgers, draining=draw(st.sets(st.sampled_from(names), max_size=1)), busy=busy)


def racks_of(record: LedgerRecord, bookies: Mapping[str, BookieRegistration]) -> list[int]:
    return [len({bookies[b].rack for b in fragment.bookies if b in bookies}) for fragment in record.fragments]


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(clusters(), st.sampled_from(Goal), st.none() | st.integers(0, 10 << 30))
def test_every_plan_keeps_what_plans_keep(start: LedgerSnapshot, goal: Goal, max_bytes: int | None) -> None:
    found = plan(start, goal, max_bytes=max_bytes)
    end = after(start, found.moves)
    for before, changed in zip(start.ledgers, end.ledgers, strict=True):
        for old, new in zip(before.fragments, changed.fragments, strict=True):
            assert len(set(new.bookies)) == len(set(old.bookies)) >= before.write_quorum
        racks = zip(racks_of(before, start.bookies), racks_of(changed, start.bookies), strict=True)
        assert all(now >= then for then, now in racks)
        assert before.ledger_id not in start.busy or changed == before
    ends = {(move.ledger_id, name) for move in found.moves for name in (move.source, move.target)}
    assert len(ends) == 2 * len(found.moves), "no copy moves twice"
    for move in found.moves:
        target = start.bookies[move.target]
        assert target.state is BookieState.WRITABLE
        assert move.target not in start.draining
    assert max_bytes is None or found.size_bytes <= max_bytes
    assert objections(start, found.moves, REVISION) == []


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(clusters(), st.sampled_from(Goal))
def test_a_plan_reports_its_effect_and_raises_the_fullest_disk_only_for_racks(
    start: LedgerSnapshot, goal: Goal
) -> None:
    found = plan(start, goal)
    held = [one.bytes_held() for one in after(start, found.moves).ledgers]
    for share in found.shares:
        sizes = [one.get(share.bookie_id, 0) for one in held]
        assert share.after == sum(sizes if goal is Goal.BYTES else map(bool, sizes))
    if found.shares and not any("over more racks" in note for note in found.notes):
        disks = {name: one.disk_total_bytes if goal is Goal.BYTES else 1 for name, one in start.bookies.items()}
        fullest = max(Fraction(share.before, disks[share.bookie_id]) for share in found.shares)
        assert all(Fraction(share.after, disks[share.bookie_id]) <= fullest for share in found.shares)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(clusters(), st.sampled_from(Goal))
def test_planning_again_and_again_comes_to_an_end_with_all_racks_gained_that_can_be(
    start: LedgerSnapshot, goal: Goal
) -> None:
    for _ in range(30):
        found = plan(start, goal)
        if not found.moves:
            assert not [one for one in start.ledgers if one.ledger_id not in start.busy and could_gain(start, one)]
            return
        start = after(start, found.moves)
    raise AssertionError("there is always something to move")


def could_gain(cluster: LedgerSnapshot, record: LedgerRecord) -> bool:
    """Some single move that the rules allow leaves a fragment in more racks. (There is room on all disks.)"""
    if not all(cluster.is_counted(name) for name in record.bookies()):
        return False
    racks = racks_of(record, cluster.bookies)
    return any(
        not objection(cluster, record, source, target)
        and racks_of(moved(record, CopyMove(record.ledger_id, source, target, 0)), cluster.bookies) > racks
        for source in record.bookies()
        for target in cluster.bookies
    )


@pytest.mark.slow
def test_twenty_thousand_ledgers_are_planned_in_seconds() -> None:
    names = [f"bookie{n}" for n in range(12)]
    ledgers = [ledger(n, [names[(n + k) % 9] for k in range(3)], length=(1 + n % 64) << 20) for n in range(1, 20_001)]
    bookies = [bookie(name, rack=f"r{n % 3}") for n, name in enumerate(names)]
    began = time.process_time()
    found = plan(snapshot(bookies, ledgers))
    assert time.process_time() - began < 5
    assert found.skew_after <= TOLERANCE
