"""When a disk will be full."""

import pytest

from magnetar.bookie.storage.disk_forecast import STEP_S, STEPS_MAX, STEPS_MIN, DiskForecast

GIB = 1 << 30


def known(*free_gib: float) -> DiskForecast:
    """One value a minute, and others between that do not count."""
    forecast = DiskForecast()
    for step, free in enumerate(free_gib):
        forecast.add(step * STEP_S, int(free * GIB))
        forecast.add(step * STEP_S + 1, 0)
    return forecast


def test_a_disk_that_fills_evenly_is_full_when_the_rest_is_used() -> None:
    assert known(*range(100, 90, -1)).gone_in_s(91 * GIB) == pytest.approx(91 * STEP_S)


def test_deletions_between_do_not_hide_the_growth() -> None:
    steps = [100 - step + 3 * (step % 5 == 4) for step in range(40)]
    assert known(*steps).gone_in_s(60 * GIB) == pytest.approx(60 * STEP_S, rel=0.1)


def test_nothing_is_foreseen_for_a_disk_that_does_not_fill_or_is_hardly_known() -> None:
    assert known(*[50] * 10).gone_in_s(50 * GIB) is None
    assert known(*range(10, 20)).gone_in_s(50 * GIB) is None
    assert known(*range(STEPS_MIN - 1, 0, -1)).gone_in_s(GIB) is None
    assert known(*(100 - step / 100 for step in range(10))).gone_in_s(99 * GIB) is None, "too far ahead"


@pytest.mark.parametrize("at", [1, 5, 10, 15, 19])
def test_one_large_file_is_no_trend(at) -> None:
    assert known(*[100] * at, *[50] * (20 - at)).gone_in_s(50 * GIB) is None


def test_only_the_last_hours_count() -> None:
    assert known(*range(1000, 900, -1), *[900] * STEPS_MAX).gone_in_s(GIB) is None
