"""A rate limit in bytes per second that can be changed at any time.

Bytes are charged after they have been transferred, because their number is only known then. The balance can therefore
become negative, and the next transfer waits until it is positive again. The rate holds over any period that is long
compared to BURST_S.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

BURST_S = 0.05
"""By default, unused budget accumulates for at most this long."""


class Throttle:
    __slots__ = ("_at", "_balance", "_burst_s", "bytes_per_s")

    def __init__(self, bytes_per_s: float, now: float, burst_s: float = BURST_S) -> None:
        self._burst_s = burst_s
        self.bytes_per_s = bytes_per_s
        self._balance = 0.0
        self._at = now

    def set_rate(self, bytes_per_s: float, now: float) -> None:
        """Changes the rate immediately. The new rate also applies to paying off a negative balance."""
        self._earn(now)
        self.bytes_per_s = bytes_per_s

    def wait_s(self, now: float) -> float:
        """Returns how long to wait before transferring more. Call it again after that time or after a rate change."""
        self._earn(now)
        return max(0.0, -self._balance / self.bytes_per_s)

    def spend(self, size_bytes: float, now: float) -> None:
        self._earn(now)
        self._balance -= size_bytes

    def _earn(self, now: float) -> None:
        elapsed = max(0.0, now - self._at)
        self._at = max(self._at, now)
        self._balance = min(self._balance + elapsed * self.bytes_per_s, self.bytes_per_s * self._burst_s)
