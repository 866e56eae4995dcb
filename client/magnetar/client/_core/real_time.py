"""Reads the real clocks while the application's tests replace them with freezegun or time-machine.

Timeouts must expire under a frozen clock, and times that brokers compare with their own clocks must be real.
"""

import sys
import time
from collections.abc import Callable
from types import BuiltinFunctionType

from magnetar.runtime.clock import wall_clock_us


def monotonic_clock() -> Callable[[], float]:
    """Returns the real `time.monotonic`. Do not store it in a module, where freezegun would replace it."""
    return getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)


def is_wall_clock_replaced() -> bool:
    return _is_travelling() or not isinstance(time.time, BuiltinFunctionType)


def real_wall_clock_us() -> int:
    """Returns the real microseconds since the Unix epoch."""
    if _is_travelling():
        return int(sys.modules["time_machine"].escape_hatch.time.time_ns() // 1000)
    freezegun = sys.modules.get("freezegun.api")
    if getattr(freezegun, "freeze_factories", None):
        return int(sys.modules["freezegun.api"].real_time_ns() // 1000)
    return wall_clock_us()


def _is_travelling() -> bool:
    """Returns whether time-machine is active. It changes the built-in functions in place."""
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return escape_hatch is not None and bool(escape_hatch.is_travelling())
