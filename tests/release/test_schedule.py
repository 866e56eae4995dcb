"""Which checks of a release run at the same time."""

import math
from random import Random

import pytest
from release.schedule import CORES, Check, plan, to_start

BUSY, HALF, WAITING = Check("busy", 10, 2.0), Check("half", 20, 1.0), Check("waiting", 30, 0.4)
TIMED = Check("timed", 5, 0.1, group="timed")


def test_checks_overlap_while_the_cores_suffice():
    assert to_start([HALF, BUSY, WAITING], []) == [HALF, WAITING]
    assert to_start([BUSY, HALF, WAITING], []) == [BUSY]
    assert to_start([BUSY], [WAITING]) == []


def test_a_check_of_another_group_runs_alone_although_cores_are_free():
    assert to_start([TIMED], [WAITING]) == []
    assert to_start([WAITING], [TIMED]) == []
    assert to_start([TIMED, WAITING], []) == [TIMED]


def test_a_check_that_would_end_too_late_gives_way_to_a_shorter_one():
    assert to_start([WAITING, HALF], [], minutes_left=20) == [HALF]
    assert to_start([WAITING, HALF], [], minutes_left=19) == []


def test_a_plan_starts_a_check_when_the_last_one_in_its_way_has_ended():
    assert plan([HALF, WAITING, BUSY, TIMED], 4) == {HALF: 4, WAITING: 4, BUSY: 34, TIMED: 44}
    assert plan([HALF, WAITING, BUSY, TIMED], 4, 40) == {HALF: 4, WAITING: 4, TIMED: 34}


@pytest.mark.parametrize("seed", range(20))
def test_runs_with_a_time_limit_keep_the_rules_and_finish_every_check(seed):
    rng = Random(seed)
    left = [Check(str(n), rng.randint(1, 60), rng.randint(1, 20) / 10, group=rng.choice("aaaabc")) for n in range(30)]
    while left:
        starts = plan(left, last_minute=100)
        assert starts
        for check, now in starts.items():
            running = [one for one, start in starts.items() if start <= now < start + one.minutes]
            assert now + check.minutes <= 100
            assert {one.group for one in running} == {check.group}
            assert math.fsum(one.cores for one in running) <= CORES
        left = [check for check in left if check not in starts]
