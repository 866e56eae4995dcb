"""The rate of a rebalancing at one of its targets."""

from dataclasses import replace

from magnetar.metadata.model.records import CopyOperation, CopyReason, CopyTask, Goal, OperationState
from magnetar.repair.operation_rates import OperationRates


def operation(name: str, bytes_per_s: int) -> CopyOperation:
    return CopyOperation(
        operation_id=name,
        goal=Goal.BYTES,
        state=OperationState.RUNNING,
        bytes_per_s=bytes_per_s,
        revision=1,
        moves=1,
        size_bytes=1,
        mark=b"m",
    )


def rates_with(bytes_per_s: int, *targets: str) -> OperationRates:
    rates = OperationRates()
    rates.keep(operation("r-1", bytes_per_s))
    for target in targets:
        rates.count(task(target), 1)
    return rates


def task(target: str, name: str = "r-1") -> CopyTask:
    return CopyTask(1, "a", target, CopyReason.REBALANCE, name)


def test_targets_share_the_rate_and_get_more_when_others_are_done() -> None:
    rates = rates_with(900, "d", "e", "e", "f")
    rates.count(task("g", "r-2"), 1)
    throttle = rates.throttle("r-1", 0.0)
    assert throttle is not None
    assert throttle.bytes_per_s == 300
    for target, share in ("e", 300), ("e", 450), ("f", 900):
        rates.count(task(target), -1)
        assert rates.throttle("r-1", 1.0) is throttle
        assert throttle.bytes_per_s == share


def test_a_changed_rate_holds_at_once_and_what_is_owed_stays_owed() -> None:
    rates = rates_with(100, "d")
    throttle = rates.throttle("r-1", 0.0)
    assert throttle is not None
    throttle.spend(1000, 0.0)
    rates.keep(operation("r-1", 1000))
    assert rates.throttle("r-1", 0.0) is throttle
    assert throttle.wait_s(0.0) == 1.0


def test_the_throttle_ends_with_its_operation_or_when_it_is_lifted() -> None:
    rates = rates_with(100, "d")
    assert rates.throttle("", 0.0) is None
    rates.keep(replace(operation("r-1", 100), adaptive=True))
    assert ("r-1" in rates, rates.throttle("r-1", 0.0)) == (True, None)
    rates.forget("r-1")
    assert ("r-1" in rates, rates.throttle("r-1", 0.0)) == (False, None)


def test_the_former_default_rates_are_the_floors() -> None:
    assert [rates_with(1, *targets).floor("r-1") for targets in ("d", "de", "defghi")] == [50e6, 25e6, 10e6]
    rates = rates_with(1, "d")
    rates.keep(replace(operation("r-1", 1), trigger="uneven"))
    assert rates.floor("r-1") == rates.floor("") == 10e6
