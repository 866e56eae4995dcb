"""When a disk will be full, if it goes on as in the last hours. Pure."""

from __future__ import annotations

from collections import deque
from statistics import linear_regression

STEP_S = 60.0
STEPS_MAX = 360
"""Six hours: what happens once a day counts for a while, and is forgotten."""

TRUSTED = 20
"""A forecast reaches so many times as far as the past that is known: ten minutes are enough for three hours."""
STEPS_MIN = 6
STEADY = 0.5
"""Each half of the past must have at least this share of the growth: one large file is not a trend."""


class DiskForecast:
    """Takes the free bytes of a disk again and again, with the seconds of a clock that never goes back."""

    def __init__(self) -> None:
        self._free: deque[tuple[float, int]] = deque(maxlen=STEPS_MAX)

    def add(self, now_s: float, free_bytes: int) -> None:
        """Keeps one value for each step."""
        if not self._free or now_s >= self._free[-1][0] + STEP_S:
            self._free.append((now_s, free_bytes))

    def gone_in_s(self, free_bytes: int) -> float | None:
        """Until so many bytes are used, too; None: this is not foreseen."""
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
    """Bytes a second by which the disk fills."""
    return -linear_regression(*zip(*free, strict=True)).slope
