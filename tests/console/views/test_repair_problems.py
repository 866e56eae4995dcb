"""The Storage page names each cause of stalled repairs once."""

from magnetar.console.views.servers import fold_by_cause


def test_problems_with_one_cause_are_merged() -> None:
    stalled = [f"ledger {number}, the copy on a: no space: add a bookie" for number in range(3)]
    others = ["ledger 9, the copy on b: no source", "and 64 more"]
    assert fold_by_cause(stalled + others) == ["3 replicas: no space: add a bookie", *others]
