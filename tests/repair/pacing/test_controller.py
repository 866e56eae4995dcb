"""The pure parts of pacing: the brokers' judgement of writes, the controller and the window."""

import pytest

from magnetar.ledger.pacing.controller import FIRST_RATE, FLOOR, STEP_S, UNLIMITED, RateController
from magnetar.ledger.pacing.recent_rate import RecentRate
from magnetar.ledger.pacing.write_latency import WriteLatency
from magnetar.repair.window import SMALL_COPIES_AT_ONCE, Rates, has_room


class Steps:
    """A controller whose work started beside live traffic, and can use `capacity` bytes per second."""

    def __init__(self, capacity: float = 1e9) -> None:
        self.capacity, self.now = capacity, 0.0
        self.controller = RateController()
        self.controller.report(1, 0, 0.0)
        self.controller.restart(0.0)

    def run(self, seconds: float, writes: int = 25, slow: int = 0, *, is_measured: bool = True) -> float:
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            self.controller.spend(min(self.capacity, self.controller.rate) * STEP_S)
            self.controller.report(writes, slow, self.now)
            self.controller.step(self.now, is_measured=is_measured)
        return self.controller.rate


def test_the_rate_exceeds_a_fast_disk_within_a_second_and_stays_near_what_is_used() -> None:
    steps = Steps(capacity=300e6)
    assert steps.controller.rate == FIRST_RATE
    assert steps.run(1) >= 300e6
    assert steps.run(60) == 600e6


def test_slow_writes_halve_the_used_rate_down_to_the_floor_and_it_recovers_gently() -> None:
    steps = Steps(capacity=300e6)
    steps.run(10)
    assert steps.run(STEP_S, slow=5) == 150e6
    assert steps.run(3, slow=5) == steps.run(60, slow=5) == FLOOR
    assert FLOOR < steps.run(1) < 2 * FLOOR
    assert steps.run(10) >= 300e6


def test_a_rare_slow_write_is_tolerated() -> None:
    steps = Steps(capacity=100e6)
    before = steps.run(5)
    for _ in range(20):
        assert steps.run(STEP_S, slow=1) == steps.run(1) == before


def test_nothing_limits_without_traffic_but_hanging_writes_are_traffic() -> None:
    steps = Steps(capacity=100e6)
    assert steps.run(3, writes=0) == UNLIMITED
    assert steps.run(STEP_S, slow=9) == 50e6
    assert steps.run(9, writes=0) < UNLIMITED
    assert steps.run(2, writes=0) == UNLIMITED


def test_without_reports_the_rate_is_the_floor() -> None:
    assert Steps().run(10, writes=0, is_measured=False) == FLOOR


def write(latency: WriteLatency, start: float, seconds: float, latency_s: float, *, is_disturbed: bool = False) -> int:
    """Writes 50 times a second, and returns how many of those writes were slow."""
    before = latency.slow
    for number in range(round(50 * seconds)):
        if is_disturbed:
            latency.disturb(start + number / 50)
        latency.observe(latency_s, start + number / 50)
    return latency.slow - before


def test_background_work_cannot_raise_the_usual_latency_but_other_causes_can() -> None:
    latency = WriteLatency()
    write(latency, 0, 4, 0.04)
    assert write(latency, 4, 16, 0.04) == 0
    assert write(latency, 20, 60, 0.07, is_disturbed=True) == 0
    assert write(latency, 80, 60, 0.09, is_disturbed=True) == 3000
    write(latency, 140, 12, 0.09)
    assert latency.limit_s == 0.18
    write(latency, 152, 10, 0.05, is_disturbed=True)
    assert latency.limit_s == 0.1


def test_a_write_that_is_only_a_few_milliseconds_slower_than_usual_is_not_slow() -> None:
    latency = WriteLatency()
    write(latency, 0, 20, 0.004)
    assert write(latency, 20, 10, 0.018, is_disturbed=True) == 0
    assert write(latency, 30, 10, 0.02, is_disturbed=True) == 500


def test_a_slot_counts_its_slowest_write_and_a_stall_counts_many_times() -> None:
    latency = WriteLatency()
    for latency_s in (0.001, 0.03, 0.13, 0.002):
        latency.observe(latency_s, 5.0)
    assert (latency.writes, latency.slow) == (1, 5)
    latency.observe(0.001, 1.0)  # The clock was set back.
    assert (latency.writes, latency.slow) == (2, 5)


@pytest.mark.parametrize(
    ("size_bytes", "rates", "at_once"),
    [
        (1000, Rates(UNLIMITED, UNLIMITED, 0), SMALL_COPIES_AT_ONCE),
        (1000, Rates(FLOOR, UNLIMITED, 0), 25),
        (1000, Rates(UNLIMITED, 20_000, 0), 5),
        (1 << 20, Rates(UNLIMITED, UNLIMITED, 1e9), 8),
        (1 << 20, Rates(UNLIMITED, UNLIMITED, 1e6), 2),
        (1 << 30, Rates(UNLIMITED, UNLIMITED, 1e9), 2),
        (0, Rates(UNLIMITED, UNLIMITED, 1e9), 2),
    ],
)
def test_the_number_of_copies_follows_their_size_and_the_rates(size_bytes: int, rates: Rates, at_once: int) -> None:
    running: list[int] = []
    while has_room(running, size_bytes, rates):
        running.append(size_bytes)
    assert len(running) == at_once


def test_a_measured_rate_is_right_from_its_first_second() -> None:
    rate = RecentRate(0.0)
    for tenth in range(1, 301):
        rate.add(10, tenth / 10)
        assert tenth < 10 or rate.per_s(tenth / 10) == pytest.approx(100, rel=0.02)
    assert rate.per_s(60.0) < 1
