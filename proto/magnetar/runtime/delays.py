"""Counts how many recent operations were slow.

Pure: this module does no I/O.
"""

from typing import NamedTuple

PERIOD_S = 30.0


class Delays(NamedTuple):
    """The number of operations, the number of slow ones among them, and the total duration of the slow ones."""

    total: int = 0
    slow: int = 0
    slow_s: float = 0.0


class RecentDelays:
    """Counts the operations of the current and the previous period. Those that take `threshold_s` or more are slow."""

    def __init__(self, threshold_s: float) -> None:
        self._threshold_s = threshold_s
        self._ends_s = 0.0
        self._previous = Delays()
        self._total, self._slow, self._slow_s = Delays()

    def add(self, began_s: float, now_s: float) -> None:
        if now_s >= self._ends_s:
            self._begin_period(now_s)
        self._total += 1
        if now_s - began_s >= self._threshold_s:
            self._slow += 1
            self._slow_s += now_s - began_s

    def recent(self, now_s: float) -> Delays:
        if now_s >= self._ends_s:
            self._begin_period(now_s)
        total, slow, slow_s = self._previous
        return Delays(total + self._total, slow + self._slow, slow_s + self._slow_s)

    def _begin_period(self, now_s: float) -> None:
        is_adjacent = now_s < self._ends_s + PERIOD_S
        self._previous = Delays(self._total, self._slow, self._slow_s) if is_adjacent else Delays()
        self._total, self._slow, self._slow_s = Delays()
        self._ends_s = (self._ends_s if is_adjacent else now_s) + PERIOD_S
