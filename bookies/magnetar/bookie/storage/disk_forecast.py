"""Forecasts when a disk will be full if it keeps filling at the rate of the last few hours.

Pure: this module does no I/O.
"""

from collections import deque

from magnetar.runtime.trend import STEPS_MIN, gone_in_s

__all__ = ["STEPS_MAX", "STEPS_MIN", "STEP_S", "DiskForecast"]

STEP_S = 60.0
STEPS_MAX = 360
"""The number of samples kept, which cover six hours. A daily event therefore affects the forecast only for a while."""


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
        return gone_in_s(list(self._free), free_bytes)
