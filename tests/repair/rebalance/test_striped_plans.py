"""Plans for striped segments, whose write sets depend on the order of the members."""

from dataclasses import replace

from magnetar.repair.rebalance.planner import plan
from testing.snapshots import DISK, bookie, ledger, snapshot


def striped(members, write_quorum):
    return replace(ledger(1, members.split()), write_quorum=write_quorum)


def cluster(names, record, **free):
    """The first letter of a bookie's name is its rack."""
    bookies = [bookie(name, rack=name[0], free=free.get(name, DISK)) for name in names.split()]
    return snapshot([replace(one, disk_stored_bytes=0) for one in bookies], [record])


def lacking(found):
    return [note for note in found.notes if "fewer racks" in note]


def test_a_drain_prefers_the_rack_that_the_fewest_write_sets_have():
    given = cluster("a1 a2 b1 b2 c1 c2 d1 d2 x1", striped("x1 a1 b1 c1 d1", 3), b2=DISK // 2, c2=DISK // 2)
    assert plan(given, drain=["x1"]).moves[0].target in ("b2", "c2")


def test_a_drain_does_not_tie_a_copy_to_the_rack_of_a_full_bookie():
    given = cluster("a1 a2 b1 b2 c1 x1", striped("x1 a1 c1 b1", 3), a1=DISK // 2, b2=DISK - DISK // 10)
    assert [move.target for move in plan(given, drain=["x1"]).moves if move.source == "x1"] == ["b2"]


def test_a_drain_asks_for_no_other_plan_if_the_segment_cannot_be_spread_better():
    assert lacking(plan(cluster("a1 a2 b1 c1 x1", striped("x1 a1 b1 c1", 3)), drain=["x1"])) == []


def test_a_plan_says_that_another_order_of_the_members_needs_a_further_bookie():
    [note] = lacking(plan(cluster("a1 a2 b1 b2", striped("a1 a2 b1 b2", 2))))
    assert "needs a further bookie" in note
