"""A slow disk or link is named although messages are still stored."""

import pytest

from magnetar.broker.health.slow_parts import late_bookies, slow_parts
from magnetar.runtime.delays import PERIOD_S, Delays, RecentDelays
from magnetar.v1 import admin_pb2 as pb


def test_delays_are_forgotten_after_two_periods() -> None:
    delays = RecentDelays(0.25)
    delays.add(1000.0, 1000.125)
    delays.add(1000.0, 1000.5)
    assert delays.recent(1001 + PERIOD_S) == Delays(2, 1, 0.5)
    assert delays.recent(1001 + 2 * PERIOD_S) == Delays()


@pytest.mark.parametrize(
    ("suspect", "other", "named"),
    [
        (Delays(100, 10, 2.0), Delays(100, 1, 0.2), {"a": "10 of 100 recent writes took 200 ms on average"}),
        (Delays(100, 10, 2.0), Delays(100, 8, 2.0), {}),  # The broker itself is busy.
        (Delays(100, 10, 2.0), Delays(), {}),
        (Delays(10, 2, 2.0), Delays(10), {}),
        (Delays(100_000, 10, 2.0), Delays(100_000), {}),
    ],
)
def test_only_a_bookie_that_is_late_much_more_often_than_another_is_named(suspect, other, named) -> None:
    assert late_bookies({"a": suspect, "b": other}) == named


def test_a_slow_disk_is_named_once_and_the_network_is_not_blamed_for_it() -> None:
    problems, notices = slow_parts(
        {
            "x": pb.ReportStorageResponse(slow_commit_ms={"a": 500}, late_bookies={"a": "", "b": ""}),
            "y": pb.ReportStorageResponse(slow_commit_ms={"a": 510}, late_bookies={"a": ""}),
        }
    )
    assert not problems
    assert [one.text.partition(":")[0] for one in notices] == [
        "the disk of bookie a is slow, with writes of 510 ms",
        "bookie b responds late to broker x",
    ]
