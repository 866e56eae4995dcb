"""The long-lived cluster test tells leaks from warm-up and noise."""

import pytest
from soak.levelling import by_rank, growth

SERIES = "tasks broker0"
LEVEL = {
    "constant": lambda minute: 100,
    "warm-up": lambda minute: 50 * min(minute, 25),
    "sawtooth": lambda minute: 100 + 50 * (minute % 15),
    "late spike": lambda minute: 900 if minute > 55 else 100,
    "small step": lambda minute: 105 if minute >= 40 else 100,
}
GROWING = {
    "one per fault": lambda minute: 100 + minute,
    "under a sawtooth": lambda minute: 100 + 5 * minute + 10 * (minute % 7),
    "late start": lambda minute: 100 + 5 * max(0, minute - 40),
}


@pytest.mark.parametrize("shape", LEVEL)
def test_bounded_use_has_levelled_off(shape: str) -> None:
    assert growth([{SERIES: LEVEL[shape](minute)} for minute in range(60)], SERIES) is None


@pytest.mark.parametrize("shape", GROWING)
def test_a_leak_is_reported(shape: str) -> None:
    assert "the median grew" in growth([{SERIES: GROWING[shape](minute)} for minute in range(60)], SERIES)


@pytest.mark.parametrize(
    ("leaking", "mb_per_minute", "is_reported"),
    [((), 0, False), ((2,), 1, True), ((5,), 1, True), (range(6), 0.2, True)],
)
def test_a_bookie_that_leaks_is_told_from_one_that_begins_to_get_writes(leaking, mb_per_minute, is_reported) -> None:
    def disk_bytes(bookie: int, minute: int) -> int:
        is_written = bookie >= 3 or bookie == (minute >= 40)
        return int(1e6 * ((57 if is_written else 30) + (bookie in leaking) * mb_per_minute * minute))

    samples = [by_rank([disk_bytes(bookie, minute) for bookie in range(6)]) for minute in range(60)]
    assert any(growth(samples, series) for series in samples[0]) is is_reported


def test_a_series_that_ends_early_does_not_pass() -> None:
    assert growth([{SERIES: 100}] * 42 + [{}] * 18, SERIES) == "too few samples"
