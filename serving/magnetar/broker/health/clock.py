"""Decides whether a broker may trust its wall clock, and which time it uses while it may not.

Deleting by age is irreversible, so the wall clock must be confirmed by a second source of time, called a witness:

1. In a cluster, the witnesses are the bookies. The clock is trusted if the broker and the bookies that agree with it
   outnumber the other bookies. A bookie that does not respond counts against the clock.
2. On a single host all servers share one clock, so the clock can only be compared with its own earlier readings. A jump
   suspends trust for a time equal to the size of the jump, but at most for HOLD_MAX_US.
3. Between two checks, the expected time is the time of the last check plus the elapsed monotonic time. A wall clock
   that jumps differs from the expected time, and so loses trust immediately.

An "origin" is a wall-clock time minus the monotonic time at which it was read. It is constant while a clock runs
normally, so clocks that were read at different moments are compared by their origins.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from statistics import median_high
from typing import NamedTuple

DOWNTIME_MAX_US = 3600 * 1_000_000
"""The longest gap since the last stored time that a single host treats as downtime and not as a clock jump."""

HOLD_MAX_US = 24 * 3600 * 1_000_000
"""The longest time for which a single host distrusts its clock after a jump."""


class Reading(NamedTuple):
    """A bookie's clock. Its origin lies between these bounds, which differ by the duration of the call."""

    earliest_us: int
    latest_us: int


class ClockCheck:
    """The state of one broker's trust in its clock. Methods take the wall-clock time and the monotonic time.

    Attributes:
        offset_us: How far the wall clock was ahead of its witnesses at the last check. Negative if it was behind.
        differing: The bookies whose clocks differed from the wall clock at the last check.
    """

    def __init__(self, tolerance_us: int) -> None:
        self._tolerance_us = tolerance_us
        self._origin_us: int | None = None
        """The origin (see the module docstring) of the most reliable time that is known."""
        self._is_confirmed = False
        self._is_outvoted = False
        self._held_since_us: int | None = None
        self.offset_us = 0
        self.differing: list[str] = []

    def is_trusted(self, wall_us: int, steady_us: int) -> bool:
        """Returns whether data may be deleted or expired by its age."""
        return self._is_confirmed and abs(self._jump_us(wall_us, steady_us)) <= self._tolerance_us

    def time_us(self, wall_us: int, steady_us: int) -> int:
        """Returns the time with which to stamp messages.

        If a majority of bookies agrees on another time, their time is used. If the clock is untrusted for another
        reason, the later of the wall-clock time and the expected time is used, because a message that is stamped too
        early would be deleted too early.
        """
        jump_us = self._jump_us(wall_us, steady_us)
        is_wrong = jump_us < -self._tolerance_us or (self._is_outvoted and jump_us > self._tolerance_us)
        return wall_us - jump_us if is_wrong else wall_us

    def compare(self, readings: Mapping[str, Reading], silent: int, wall_us: int, steady_us: int) -> None:
        """Compares the wall clock with the clocks of the bookies.

        Args:
            readings: The clocks of the bookies that reported their time.
            silent: The number of bookies that did not respond.
        """
        own_us = wall_us - steady_us
        self.differing = sorted(name for name, reading in readings.items() if not self._agrees(reading, own_us))
        agreeing = len(readings) - len(self.differing)
        others = [readings[name].earliest_us for name in self.differing]
        if agreeing and agreeing + 1 > len(others) + silent:
            self._trust(own_us)
            self.offset_us = own_us - median_high([one.earliest_us for one in readings.values()])
        elif others:
            theirs_us = median_high(others)
            voters = sum(self._agrees(reading, theirs_us) for reading in readings.values())
            self._is_confirmed, self._is_outvoted = False, 2 * voters > len(readings) + silent + 1
            if self._is_outvoted or self._origin_us is None:
                self._origin_us = theirs_us
            self.offset_us = own_us - theirs_us
        # Otherwise too few bookies responded to learn anything, and the previous result stands.

    def resume(self, checkpoint_us: int, wall_us: int, steady_us: int) -> None:
        """Continues on a single host from the last time that the previous process trusted."""
        if not 0 <= wall_us - checkpoint_us <= DOWNTIME_MAX_US:
            self._origin_us = checkpoint_us - steady_us

    def compare_with_past(self, wall_us: int, steady_us: int) -> None:
        """Checks the clock of a single host.

        Trust returns when the clock is set back or the period of distrust has passed.
        """
        self.offset_us, self.differing = self._jump_us(wall_us, steady_us), []
        if abs(self.offset_us) > self._tolerance_us:
            if self._held_since_us is None:
                self._held_since_us = steady_us
            if self.hold_left_us(steady_us):
                self._is_confirmed = False
                return
        self._trust(wall_us - steady_us)
        self.offset_us = 0

    def hold_left_us(self, steady_us: int) -> int:
        """Returns how long a single host will still distrust its clock, or 0 if it trusts the clock."""
        if self._held_since_us is None:
            return 0
        return max(0, self._held_since_us + min(abs(self.offset_us), HOLD_MAX_US) - steady_us)

    def _trust(self, origin_us: int) -> None:
        self._origin_us, self._is_confirmed, self._is_outvoted, self._held_since_us = origin_us, True, False, None

    def _jump_us(self, wall_us: int, steady_us: int) -> int:
        return 0 if self._origin_us is None else wall_us - steady_us - self._origin_us

    def _agrees(self, reading: Reading, origin_us: int) -> bool:
        return reading.earliest_us - self._tolerance_us <= origin_us <= reading.latest_us + self._tolerance_us
