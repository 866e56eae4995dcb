"""Event time: how late rows may be, and the windows to which a time belongs. Pure.

Times are microseconds since 1970 in UTC.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from magnetar.client.message import from_microseconds, to_microseconds

SECOND_US = 1_000_000
DAY_US = 86_400 * SECOND_US

FIRST_US = -62_135_596_800 * SECOND_US
"""The year 1 begins: neither Python nor ISO 8601 has earlier times."""

LAST_US = 253_402_300_800 * SECOND_US - 1
"""The year 9999 ends."""

AHEAD_US_MAX = DAY_US
"""A row whose time is further ahead of its publish time is a dead letter: its window would stay open until then."""

LATE_US = 10 * SECOND_US
"""How late a row may be, unless its stream says more or less."""


SECONDS_MAX, MILLISECONDS_MAX, MICROSECONDS_MAX = 10**11, 10**14, 10**17
"""Below these a number is a time in that unit."""


def time_of(value: Any) -> int:
    """Microseconds since 1970 of ISO 8601 text, or of Unix time in s, ms or us: its size says which.

    Without a zone it is in UTC. Raises ValueError, TypeError.
    """
    if isinstance(value, str):
        if value.isdecimal() and len(value) > len("20130131"):
            raise ValueError  # Milliseconds since 1970: Python takes some of them for a day in the year 1767.
        time = datetime.fromisoformat(value)
        return to_microseconds(time.replace(tzinfo=UTC) if time.tzinfo is None else time)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError
    size = abs(value)
    if size >= MICROSECONDS_MAX:
        raise ValueError
    unit = SECOND_US if size < SECONDS_MAX else 1000 if size < MILLISECONDS_MAX else 1
    time_us = round(value * unit)
    if time_us < FIRST_US:
        raise ValueError
    return time_us


@dataclass(frozen=True, slots=True)
class StreamTime:
    """How a step sees the time of one of its inputs.

    late_us    rows may come so much later than newer ones of their shard
    within_us  a window shows rows up to so long before and after it. None: the stream is cut into windows
    versions   it is the history of a table: a window shows all rows before its end
    """

    late_us: int = LATE_US
    within_us: int | None = None
    versions: bool = False

    @property
    def is_cut(self) -> bool:
        return self.within_us is None and not self.versions

    @property
    def around_us(self) -> int:
        return self.within_us or 0

    @property
    def delay_us(self) -> int:
        """A window closes so long after its end."""
        return self.late_us + self.around_us


@dataclass(frozen=True, slots=True)
class WindowSize:
    """Windows begin at multiples of `every_us` since 1970. With a longer `over_us`, a multiple of it, they overlap."""

    every_us: int
    over_us: int

    def last_end(self, time_us: int) -> int:
        """End of the last window that has this time."""
        return time_us // self.every_us * self.every_us + self.over_us

    def first_end(self, time_us: int) -> int:
        """End of the first one."""
        return time_us // self.every_us * self.every_us + self.every_us

    def closed_before(self, time_us: int) -> int:
        """End of the last window that ends at this time or before."""
        return time_us // self.every_us * self.every_us

    def needed_from(self, closed_us: int) -> int:
        """Windows that end after `closed_us` have no earlier times than this."""
        return self.first_end(closed_us) - self.over_us


def closed_at(ends_us: Iterable[int]) -> datetime | None:
    """The time up to which windows have closed, of steps whose last closed window has this end. None: there is none.

    Before its first one a step has the end of the first window there is, in the year 1.
    """
    times = [from_microseconds(one) for one in ends_us]
    return min(times) if times and min(times).year > 1 else None
