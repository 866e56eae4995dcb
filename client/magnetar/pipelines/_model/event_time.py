"""Event time: allowed lateness, and the windows to which a time belongs.

Times are microseconds since 1970 in UTC.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from magnetar.client.message import from_microseconds, to_microseconds

SECOND_US = 1_000_000
DAY_US = 86_400 * SECOND_US

FIRST_US = -62_135_596_800 * SECOND_US
"""The start of the year 1. Neither Python nor ISO 8601 supports earlier times."""

LAST_US = 253_402_300_800 * SECOND_US - 1
"""The end of the year 9999."""

AHEAD_US_MAX = DAY_US
"""How far a row's event time may be ahead of its publish time.

A row beyond this limit becomes a dead letter, because it would keep its window open.
"""

LATE_US = 10 * SECOND_US
"""The default allowed lateness. A stream can override it."""


def time_of(value: str | float, unit_us: int = SECOND_US) -> int:
    """Converts ISO 8601 text, or a Unix time with this many microseconds per unit, to microseconds since 1970.

    Text without a time zone is in UTC. Raises ValueError or OverflowError.
    """
    if isinstance(value, str):
        if value.isdecimal() and len(value) > len("20130131"):
            raise ValueError  # Python would parse some millisecond timestamps as a date in the year 1767.
        time = datetime.fromisoformat(value)
        time_us = to_microseconds(time.replace(tzinfo=UTC) if time.tzinfo is None else time)
    else:
        time_us = round(value * unit_us)
    if not FIRST_US <= time_us <= LAST_US:
        raise ValueError
    return time_us


@dataclass(frozen=True, slots=True)
class StreamTime:
    """How a step treats the event time of one of its inputs.

    Attributes:
        late_us: How long after newer rows of the same shard a row may arrive.
        within_us: How long before and after a window the input's rows are visible. None for the windowed stream, which
            is the stream that is divided into windows.
        versions: Whether the input is the history of a table, of which a window sees all rows before its end.
        is_stored: Whether the step keeps the rows in the state, so that a restart need not read them again.
        is_mixed: Whether earlier steps write the input, so that its order does not show whether a row is late.
    """

    late_us: int = LATE_US
    within_us: int | None = None
    versions: bool = False
    is_stored: bool = False
    is_mixed: bool = False

    @property
    def is_windowed(self) -> bool:
        return self.within_us is None and not self.versions

    @property
    def around_us(self) -> int:
        return self.within_us or 0

    @property
    def delay_us(self) -> int:
        """How long after its end a window closes."""
        return self.late_us + self.around_us


@dataclass(frozen=True, slots=True)
class WindowSize:
    """Windows start at multiples of `every_us` since 1970.

    Each window is `over_us` long, which is a multiple of `every_us`, so windows may overlap.
    """

    every_us: int
    over_us: int

    def last_end(self, time_us: int) -> int:
        """Returns the end of the last window that contains this time."""
        return time_us // self.every_us * self.every_us + self.over_us

    def first_end(self, time_us: int) -> int:
        """Returns the end of the first window that contains this time."""
        return time_us // self.every_us * self.every_us + self.every_us

    def closed_before(self, time_us: int) -> int:
        """End of the last window that ends at this time or before."""
        return time_us // self.every_us * self.every_us

    def needed_from(self, closed_us: int) -> int:
        """Returns the earliest time contained in any window that ends after `closed_us`."""
        return self.start_of(self.first_end(closed_us))

    def start_of(self, end_us: int) -> int:
        """Returns the start of the window with this end."""
        return end_us - self.over_us

    def first_day(self, end_us: int) -> int:
        """Returns the date on which the window with this end starts, in days since 1970."""
        return self.start_of(end_us) // DAY_US

    def boundaries(self, first_us: int, stop_us: int) -> Iterator[int]:
        """Yields the times at which windows start, from the last one at or before `first_us` until before `stop_us`."""
        time_us = self.closed_before(first_us)
        while time_us < stop_us:
            yield time_us
            time_us = self.first_end(time_us)


def closed_at(ends_us: Iterable[int]) -> datetime | None:
    """Returns the time up to which all steps have closed their windows, or None if there is no such time.

    `ends_us` holds the end of each step's last closed window. A step that has not closed a window yet reports the end
    of the earliest possible window, in one of the first three years.
    """
    times = [from_microseconds(one) for one in ends_us]
    return min(times) if times and min(times).year > 3 else None
