"""Forecasts when space that is being used up at a steady rate will be gone.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from statistics import linear_regression

TRUSTED = 20
"""How far ahead a forecast may reach, as a multiple of the observed period.

Ten minutes of samples allow a forecast about three hours ahead.
"""
STEPS_MIN = 6
STEADY = 0.5
"""Each half of the observed period must show at least this fraction of the overall growth rate.

This keeps a single large write from being taken for a trend.
"""


def gone_in_s(past: Sequence[tuple[float, int]], free_bytes: int) -> float | None:
    """Returns the seconds until another `free_bytes` will have been used, or None if that is not expected.

    Args:
        past: Pairs of a time in seconds and the free bytes at that time. The times must increase.
    """
    if len(past) < STEPS_MIN:
        return None
    known_s = past[-1][0] - past[0][0]
    growth = _growth(past)
    halves = past[: len(past) // 2], past[len(past) // 2 :]
    if growth <= 0 or any(_growth(half) < STEADY * growth for half in halves):
        return None
    left_s = free_bytes / growth
    return max(0.0, left_s) if left_s <= TRUSTED * known_s else None


def _growth(free: Sequence[tuple[float, int]]) -> float:
    """Returns the rate at which the space is being used, in bytes per second."""
    return -linear_regression(*zip(*free, strict=True)).slope
