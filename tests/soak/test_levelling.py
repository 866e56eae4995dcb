"""The long-lived cluster test tells leaks from warm-up and noise."""

from __future__ import annotations

import pytest
from soak.levelling import growth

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


def test_a_series_that_ends_early_does_not_pass() -> None:
    assert growth([{SERIES: 100}] * 42 + [{}] * 18, SERIES) == "too few samples"
