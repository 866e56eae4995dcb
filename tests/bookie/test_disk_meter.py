"""What a bookie reports about its commits."""

from math import inf

import pytest

from magnetar.bookie.disk_meter import DiskMeter
from magnetar.ledger.transport.bookie_rpc import DiskLoad


def commit(meter, now, duration_s, size_bytes, count=1, pause_s=0.0):
    for _ in range(count):
        meter.begin(now)
        meter.end(size_bytes, now + duration_s)
        now += duration_s + pause_s
    return now


def test_an_idle_disk_reports_nothing():
    assert DiskMeter(0).load(100, inf) == DiskLoad()


@pytest.mark.parametrize(("pause_s", "busy_share"), [(0.0, 1.0), (0.3, 0.25)])
def test_the_load_is_that_of_the_last_seconds(pause_s, busy_share):
    meter = DiskMeter(0)
    now = commit(meter, commit(meter, 0, 0.001, 100, 5000), 0.1, 300_000, 100, pause_s)

    load = meter.load(now, 0)

    assert load[:3] == pytest.approx((busy_share, 3e6 * busy_share, 0.1), rel=0.05)
    assert load.sync_s is None
    assert meter.needs_test(now)


def test_one_pause_does_not_make_the_fsync_slow_but_a_run_of_them_does():
    meter = DiskMeter(0)
    now = commit(meter, commit(meter, 0, 0.002, 100, 50, 0.05), 0.6, 100)
    assert meter.load(now, 0).sync_s == pytest.approx(0.002)

    assert meter.load(commit(meter, now, 0.6, 100, 5), 0).sync_s == pytest.approx(0.6)


def test_a_test_commit_is_reported_to_the_next_probe_and_then_expires():
    meter = DiskMeter(0)
    commit(meter, 60, 0.004, 0)

    assert not meter.needs_test(61)
    assert meter.load(63, inf).sync_s == pytest.approx(0.004)
    assert meter.load(66, inf).sync_s is None


def test_a_commit_that_hangs_is_reported_before_it_ends():
    meter = DiskMeter(0)
    meter.begin(commit(meter, 0, 0.002, 100, 1000))

    assert meter.load(12, 0).sync_s == pytest.approx(10)
