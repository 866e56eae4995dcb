"""The rules by which a broker gives up its shards, and accepts shards again."""

import pytest

from magnetar.placement.detection.fitness import CHECKS_AFTER_OUTAGE, Check, Fitness

ALL = {"a", "b", "c"}
WELL, CUT_OFF, OUTAGE = Check(ALL, [ALL]), Check(set(), [ALL]), Check(set(), [set()])
STALLED = Check({"a", "b"}, [ALL], is_stalled=True)


@pytest.mark.parametrize("check", [CUT_OFF, Check({"a"}, [set(), {"b", "c"}]), STALLED])
def test_a_broker_withdraws_after_consecutive_checks_with_a_better_peer(check: Check) -> None:
    fitness = Fitness(2)
    assert [fitness.should_withdraw(one) for one in (check, WELL, check, check)] == [False, False, False, True]


@pytest.mark.parametrize(
    "check",
    [
        OUTAGE,
        Check(set()),
        Check(set(), [{"a"}]),
        Check({"a", "b"}, [ALL]),
        Check(set(), [ALL], has_stored=True),
        Check({"a", "b"}, [{"b", "c"}], is_stalled=True),
    ],
)
def test_a_broker_stays_if_a_move_would_not_help(check: Check) -> None:
    fitness = Fitness(2)
    assert not any(fitness.should_withdraw(check) for _ in range(20))


def test_a_broker_gets_time_to_reconnect_after_an_outage_of_the_bookies() -> None:
    fitness = Fitness(2)
    assert [fitness.should_withdraw(one) for one in (OUTAGE, *[CUT_OFF] * 9)].index(True) == CHECKS_AFTER_OUTAGE


def test_the_stable_period_doubles_with_each_relapse_within_an_hour() -> None:
    fitness, periods = Fitness(2), []
    for now_s in (*range(8), 5000):
        fitness.became_unfit(now_s)
        periods.append(fitness.stable_s)
    assert periods == [10, 20, 40, 80, 160, 320, 640, 640, 10]


@pytest.mark.parametrize(("check", "is_heard"), [(CUT_OFF, True), (STALLED, True), (WELL, False)])
def test_a_failed_check_restarts_the_stable_period(check: Check, is_heard: bool) -> None:
    fitness = Fitness(2)
    fitness.should_withdraw(check)
    fitness.became_unfit(0)
    assert not fitness.may_return(check, 50, is_heard=is_heard, is_needed=False)
    assert [fitness.may_return(WELL, now_s, is_heard=True, is_needed=False) for now_s in (59, 60)] == [False, True]


def test_the_best_connected_broker_returns_at_once_if_no_broker_is_fit() -> None:
    fitness = Fitness(2)
    fitness.became_unfit(0)
    found = [fitness.may_return(one, 1, is_heard=False, is_needed=True) for one in (CUT_OFF, OUTAGE, WELL)]
    assert found == [False, True, True]


def test_a_broker_that_reaches_no_peer_withdraws_only_if_it_keeps_missing_its_bookies_too() -> None:
    fitness, alone = Fitness(2), Check({"a"}, is_isolated=True)
    for other in (Check({"a", "b"}, is_isolated=True), CUT_OFF, OUTAGE):
        assert not any(map(fitness.should_withdraw, [*[alone] * (CHECKS_AFTER_OUTAGE - 1), other]))
    assert [fitness.should_withdraw(alone) for _ in range(CHECKS_AFTER_OUTAGE)][-2:] == [False, True]
