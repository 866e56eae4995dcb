"""Forecasts when a disk will be full if it keeps filling at the rate of the last few hours.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections import deque
from statistics import linear_regression

STEP_S = 60.0
STEPS_MAX = 360
"""The number of samples kept, which cover six hours. A daily event therefore affects the forecast only for a while."""

TRUSTED = 20
"""How far ahead a forecast may reach, as a multiple of the observed period.

Ten minutes of samples allow a forecast about three hours ahead.
"""
STEPS_MIN = 6
STEADY = 0.5
"""Each half of the observed period must show at least this fraction of the overall growth rate.

This keeps a single large write from being taken for a trend.
"""


class DiskForecast:
    """Forecasts disk usage from repeated samples of the free space, timed in seconds by a monotonic clock."""

    def __init__(self) -> None:
        self._free: deque[tuple[float, int]] = deque(maxlen=STEPS_MAX)

    def add(self, now_s: float, free_bytes: int) -> None:
        """Records a sample. At most one sample is kept per STEP_S."""
        if not self._free or now_s >= self._free[-1][0] + STEP_S:
            self._free.append((now_s, free_bytes))

    def gone_in_s(self, free_bytes: int) -> float | None:
        """Returns the seconds until another `free_bytes` will have been used, or None if that is not expected."""
        if len(self._free) < STEPS_MIN:
            return None
        past = list(self._free)
        known_s = past[-1][0] - past[0][0]
        growth = _growth(past)
        halves = past[: len(past) // 2], past[len(past) // 2 :]
        if growth <= 0 or any(_growth(half) < STEADY * growth for half in halves):
            return None
        left_s = free_bytes / growth
        return max(0.0, left_s) if left_s <= TRUSTED * known_s else None


def _growth(free: list[tuple[float, int]]) -> float:
    """Returns the rate at which the disk is filling, in bytes per second."""
    return -linear_regression(*zip(*free, strict=True)).slope
