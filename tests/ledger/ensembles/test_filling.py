"""The disks fill evenly although each broker writes to few of them. `performance/placement_month.py` has the model."""

import pytest
from performance.placement_month import month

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
