"""What keeps bookies from restarting one by one, or from going."""

from typing import Any

from magnetar.client._admin.results import BookieDescription, RepairStatus
from magnetar.client._admin.rollout import rollout_blockers


def bookie(
    id: str, state: str = "WRITABLE", *, ledgers: int = 5, draining: bool = False, gaps: bool = False
) -> BookieDescription:
    return BookieDescription(id, "a:1", state, "", ledgers, 0, 0, 0, "", "", draining, 0, gaps)


def repair(
    copies: dict[str, int] | None = None, *, stalled: dict[str, int] | None = None, enabled: bool = True
) -> RepairStatus:
    stalled = stalled or {}
    return RepairStatus(enabled, 60.0, 1, copies or {}, sum(stalled.values()), (), (), {}, stalled_copies=stalled)


ALL: list[Any] = [bookie(f"m-bookie-{n}") for n in range(4)]


def test_complete_bookies_may_restart() -> None:
    assert rollout_blockers(ALL, repair(), None) == rollout_blockers(ALL, repair(), 4) == ()


def test_none_may_restart_beside_one_that_is_away() -> None:
    (found,) = rollout_blockers([*ALL[:3], bookie("m-bookie-3", "LOST")], repair(), 4)
    assert "m-bookie-3 is unavailable and stores 5 ledgers" in found
    assert not rollout_blockers([*ALL[:3], bookie("m-bookie-3", "LOST", ledgers=0)], repair(), 4), "it is repaired"


def test_copies_that_are_being_made_are_waited_for_and_stalled_ones_are_not() -> None:
    assert "3 copies" in rollout_blockers(ALL, repair({"lost": 2, "unreplicated": 1, "draining": 7}), None)[0]
    assert not rollout_blockers(ALL, repair({"lost": 2}, stalled={"lost": 2}), None)
    assert rollout_blockers(ALL, repair({"lost": 2, "rebalance": 9}, stalled={"rebalance": 9}), None)
    assert not rollout_blockers(ALL, repair({"lost": 2}, enabled=False), None)


def test_none_may_restart_beside_one_that_does_not_know_what_it_lost() -> None:
    (found,) = rollout_blockers([*ALL[:3], bookie("m-bookie-3", gaps=True)], repair(), None)
    assert "m-bookie-3 lost entries and has not yet determined which" in found


def test_a_bookie_goes_only_when_it_was_drained() -> None:
    (found,) = rollout_blockers(ALL, repair(), 3)
    assert "magnetar bookies drain m-bookie-3 --wait" in found
    assert rollout_blockers([*ALL[:3], bookie("m-bookie-3", ledgers=0)], repair(), 3), (
        "it could get ledgers until it goes"
    )
    assert not rollout_blockers([*ALL[:3], bookie("m-bookie-3", ledgers=0, draining=True)], repair(), 3)


def test_many_reasons_are_counted() -> None:
    assert (
        rollout_blockers([bookie(f"b{n}", "LOST") for n in range(9)], repair(), None)[-1]
        == "and 4 more reasons like these"
    )
