"""The wall clock, in the unit that records and messages use."""

from __future__ import annotations

import time


def wall_clock_us() -> int:
    """Returns the microseconds since the Unix epoch. The value can jump in both directions."""
    return time.time_ns() // 1000
