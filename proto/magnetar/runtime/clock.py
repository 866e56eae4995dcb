"""The wall clock, in the unit that records and messages use."""

import time


def wall_clock_us() -> int:
    """Returns the microseconds since the Unix epoch. The value can jump in both directions."""
    return time.time_ns() // 1000
