"""Measures a rate as an exponential moving average.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from math import exp

AVERAGE_S = 5.0
SPAN_S_MIN = 0.25


class RecentRate:
    """The amount per second since `now`, where recent amounts count most."""

    def __init__(self, now: float) -> None:
        self._began = self._at = now
        self._sum = 0.0

    def add(self, amount: float, now: float) -> None:
        self._sum = self._sum * exp((self._at - now) / AVERAGE_S) + amount
        self._at = now

    def per_s(self, now: float) -> float:
        span_s = AVERAGE_S * (1 - exp((self._began - now) / AVERAGE_S))
        return self._sum * exp((self._at - now) / AVERAGE_S) / max(SPAN_S_MIN, span_s)
