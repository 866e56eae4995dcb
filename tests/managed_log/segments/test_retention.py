"""What may be dropped, and when an idle log is worth another look."""

from dataclasses import replace

import pytest

from magnetar.managed_log.segments.retention import (
    LOOK_AGAIN_LEAST_US,
    LOOK_AGAIN_US,
    ClosedLog,
    OldestSegments,
    RetentionRules,
    droppable_below,
    is_full,
    look_again_us,
)
from magnetar.metadata.model.records import Segment

HOUR = 3600 * 1_000_000
WEEK = 7 * 24 * HOUR
SEGMENTS = tuple(Segment(n, n * 10, first_time_us=(n + 1) * HOUR, messages=10, bytes=100) for n in range(4))
"""Ten messages an hour each, from 1:00 on; the last one was published at 5:00."""
OLDEST = OldestSegments(SEGMENTS, next_time_us=5 * HOUR, spare_bytes=400)


@pytest.mark.parametrize(
    ("rules", "floor", "now", "below"),
    [
        (RetentionRules(), 17, 5, 17),
        (RetentionRules(retention_us=3 * HOUR), 40, 5, 0),
        (RetentionRules(retention_us=3 * HOUR), 40, 7, 20),
        (RetentionRules(retention_us=3 * HOUR), 40, 99, 40),
        (RetentionRules(retention_us=3 * HOUR), 15, 99, 15),
        (RetentionRules(retention_bytes=150), 40, 999, 20),
        (RetentionRules(retention_bytes=150), 15, 999, 15),
        (RetentionRules(retention_us=3 * HOUR, retention_bytes=250), 40, 5, 10),
        (RetentionRules(retention_us=3 * HOUR, retention_bytes=250), 40, 99, 40),
        # without any subscription
        (RetentionRules(), None, 100, 0),
        (RetentionRules(), None, 175, 40),
        (RetentionRules(retention_us=HOUR), None, 100, 0),
        (RetentionRules(retention_us=2 * WEEK), None, 175, 0),
        (RetentionRules(ttl_us=HOUR), None, 5, 20),
        (RetentionRules(ttl_us=HOUR, retention_us=3 * HOUR), None, 5, 0),
        (RetentionRules(retention_bytes=150), None, 5, 20),
        (RetentionRules(retention_us=3 * HOUR, exact_retention=True), None, 7, 20),
        (RetentionRules(exact_retention=True), None, 100, 0),
    ],
)
def test_what_no_rule_and_no_subscription_keeps_may_be_dropped(
    rules: RetentionRules, floor: int | None, now: int, below: int
) -> None:
    assert droppable_below(OLDEST, floor, rules, WEEK, now * HOUR) == below
    deleted = replace(OLDEST, kept_from=25)
    expected = max(below, 25 if floor is None else min(25, floor))
    assert droppable_below(deleted, floor, rules, WEEK, now * HOUR) == expected


@pytest.mark.parametrize(
    ("rules", "closed", "due"),
    [
        (RetentionRules(), ClosedLog(SEGMENTS, floor=40), 24 + 5),
        (RetentionRules(retention_us=6 * HOUR), ClosedLog(SEGMENTS, floor=40), 8),
        (RetentionRules(retention_us=6 * HOUR), ClosedLog(SEGMENTS[:1], floor=10, last_time_us=4 * HOUR), 10),
        (RetentionRules(retention_us=6 * HOUR), ClosedLog(SEGMENTS, floor=0, unacked_time_us=HOUR), 24 + 5),
        (RetentionRules(ttl_us=6 * HOUR), ClosedLog(SEGMENTS, floor=0, unacked_time_us=HOUR), 7),
        (RetentionRules(ttl_us=6 * HOUR), ClosedLog(SEGMENTS, floor=40), 24 + 5),
        (RetentionRules(retention_us=WEEK), ClosedLog(SEGMENTS, floor=40), 24 + 5),
    ],
)
def test_an_idle_log_is_opened_when_something_may_be_due_and_once_a_day(
    rules: RetentionRules, closed: ClosedLog, due: int
) -> None:
    assert look_again_us(closed, rules, WEEK, 5 * HOUR) == due * HOUR


def test_an_idle_log_is_not_opened_again_and_again_for_a_message_that_is_younger_than_it_seems() -> None:
    closed = ClosedLog(SEGMENTS, floor=0, unacked_time_us=HOUR)
    assert look_again_us(closed, RetentionRules(ttl_us=HOUR), WEEK, 5 * HOUR) == 5 * HOUR + LOOK_AGAIN_LEAST_US
    assert LOOK_AGAIN_LEAST_US < LOOK_AGAIN_US


def test_producers_go_on_when_a_tenth_of_the_quota_is_free() -> None:
    rules = RetentionRules(quota_bytes=1000)
    held = [999, 1000, 1001, 950, 901, 900, 1000]
    full = [False]
    for size_bytes in held:
        full.append(is_full(size_bytes, rules, was_full=full[-1]))
    assert full[1:] == [False, False, True, True, True, False, False]
