"""Divides the available messages of a queue among the callers that are pulling.

Otherwise the oldest pull would take a whole burst, and its caller would work through it while the others are idle.

Pure: this module does no I/O.
"""

from math import inf

RETURN_S = 0.1
"""How long a caller that was just served still counts, because its next pull may be on its way."""


class Shares:
    """Serves messages in *rounds*, each of which gives every caller the same share of what is available.

    Attributes:
        waiting: The number of pulls that wait for messages, including the one whose turn it is.
    """

    def __init__(self) -> None:
        self.waiting = 0
        self._peak = 0
        self._peak_s = -inf
        self._share = 0
        self._left = 0
        self._began_s = -inf

    def callers(self, now_s: float) -> int:
        if self.waiting >= self._peak or now_s >= self._peak_s + RETURN_S:
            self._peak, self._peak_s = self.waiting, now_s
        return self._peak

    def needs_round(self, now_s: float) -> bool:
        return self._left <= 0 or now_s >= self._began_s + RETURN_S

    def begin_round(self, available: int, now_s: float) -> None:
        callers = self.callers(now_s)
        self._share = max(1, available // callers)
        self._left, self._began_s = min(available, self._share * callers), now_s

    def take(self, count: int) -> int:
        """Returns how many of `count` messages the current pull gets."""
        count = min(count, self._share)
        self._left -= count
        return count
