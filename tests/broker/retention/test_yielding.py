"""The fill of the disks decides how far the default retention yields."""

from dataclasses import replace

import pytest

from magnetar.broker.retention.yielding import ALL_US, STEP_PAUSE_US, Horizon, fullest
from magnetar.managed_log.segments.retention import OldestSegments, RetentionRules, Yielding, yielded_below
from magnetar.metadata.model.records import BookieRegistration, Segment

DAY_US = 86_400_000_000
NOW_US = 100 * DAY_US


def bookie(stored, others=0, name="a", **more):
    sizes = {"disk_total_bytes": 1000, "disk_free_bytes": 1000 - stored - others, "disk_stored_bytes": stored}
    return BookieRegistration(name, "", disk_reserve_bytes=50, **sizes, **more)


@pytest.mark.parametrize(
    ("bookies", "fill"),
    [
        ([], 0),
        ([bookie(300), bookie(550, name="b")], 0.55),
        ([bookie(700, disk_kept_bytes=100, disk_garbage_bytes=150)], 0.45),
        ([bookie(10, others=750)], 0.0475),
        ([bookie(150, others=750)], 0.7125),
        ([bookie(1, others=990)], 1),
        ([bookie(300, 300, name, disk_id="one") for name in "ab"], 0.6),
        ([replace(bookie(600), disk_stored_bytes=None)], 0.6),
    ],
)
def test_only_the_live_data_of_the_fullest_disk_counts(bookies, fill):
    assert fullest(bookies) == pytest.approx(fill)


def test_the_horizon_advances_in_steps_that_grow_with_the_excess_and_ends_with_it():
    horizon, oldest_us = Horizon(0.5, 0.75), NOW_US - 4 * DAY_US
    horizon.advance(0.49, oldest_us, NOW_US)
    assert horizon.before_us == 0
    horizon.advance(0.5625, oldest_us, NOW_US)
    horizon.advance(0.7, oldest_us, NOW_US + STEP_PAUSE_US - 1)
    assert horizon.before_us == NOW_US - 3 * DAY_US
    horizon.advance(0.625, oldest_us, NOW_US + STEP_PAUSE_US)
    assert horizon.before_us == NOW_US - 3 * DAY_US // 2 + STEP_PAUSE_US // 2
    horizon.advance(0.75, oldest_us, NOW_US + STEP_PAUSE_US)
    assert horizon.before_us == ALL_US
    horizon.advance(0.7, oldest_us, NOW_US + STEP_PAUSE_US + 1)
    assert horizon.before_us == NOW_US + STEP_PAUSE_US
    horizon.advance(0.49, oldest_us, NOW_US + STEP_PAUSE_US + 2)
    assert horizon.before_us == 0


@pytest.mark.parametrize(
    ("finished_to", "yielding", "offset"),
    [
        (40, Yielding(250, 40, 0), 10),
        (40, Yielding(ALL_US, 20, 0), 20),
        (40, Yielding(ALL_US, 10, 450), 30),
        (15, Yielding(ALL_US, 40, ALL_US), 15),
    ],
)
def test_old_finished_messages_go_and_a_group_holds_back_all_but_the_forced_ones(finished_to, yielding, offset):
    segments = [Segment(number, 10 * number, 100 * (number + 1), 10, 1) for number in range(4)]
    assert yielded_below(OldestSegments(segments, 500), finished_to, yielding) == offset


@pytest.mark.parametrize("field", ["retention_us", "retention_bytes", "drops_finished", "erases"])
def test_a_policy_that_says_what_is_kept_is_not_the_default(field):
    assert RetentionRules().has_default
    assert not RetentionRules(**{field: 1}).has_default
