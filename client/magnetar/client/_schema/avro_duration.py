"""Avro's `duration`, which has calendar months that Python's timedelta lacks.

fastavro reads a month as 30 days, and writes every 30 days as a month, so this module replaces both conversions.

Pure: this module does no I/O.
"""

import struct
from datetime import timedelta
from typing import Any

_LAYOUT = struct.Struct("<III")
"""Months, days and milliseconds."""

_MONTH = timedelta(days=30)


class MonthDuration(timedelta):
    """A timedelta that remembers its calendar months.

    The months appear in its text, and survive copying, sums, differences and multiplication by an integer. Everything
    else counts a month as 30 days. In particular, it equals the timedelta for which an earlier release wrote it.

    Attributes:
        months: The number of months.
    """

    months = 0

    @property
    def rest(self) -> timedelta:
        """The duration without its months."""
        return timedelta.__sub__(self, self.months * _MONTH)

    def __add__(self, other: Any) -> Any:
        if not isinstance(other, timedelta):
            return NotImplemented
        months, rest = split_months(other)
        return with_months(self.months + months, self.rest + rest)

    __radd__ = __add__

    def __sub__(self, other: Any) -> Any:
        return self + -other if isinstance(other, timedelta) else NotImplemented

    def __rsub__(self, other: Any) -> Any:
        return -self + other if isinstance(other, timedelta) else NotImplemented

    def __mul__(self, factor: float) -> timedelta:
        if isinstance(factor, int):
            return with_months(self.months * factor, self.rest * factor)
        return super().__mul__(factor)

    __rmul__ = __mul__

    def __neg__(self) -> timedelta:
        return self * -1

    def __pos__(self) -> timedelta:
        return self

    def __abs__(self) -> timedelta:
        return -self if self.days < 0 else self

    def __str__(self) -> str:
        """Returns text that DuckDB and PostgreSQL parse as an interval, such as `1 month 15 days 0:00:00`."""
        return f"{self.months} month{'' if abs(self.months) == 1 else 's'} {self.rest}".replace(",", "")

    def __repr__(self) -> str:
        return f"<MonthDuration {self}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return with_months, (self.months, self.rest)


def with_months(months: int, rest: timedelta) -> timedelta:
    """Returns a MonthDuration, or `rest` itself if `months` is 0."""
    if not months:
        return rest
    found = MonthDuration(months * _MONTH.days + rest.days, rest.seconds, rest.microseconds)
    found.months = months
    return found


def split_months(value: timedelta) -> tuple[int, timedelta]:
    """Returns the months of a duration, and the rest."""
    return (value.months, value.rest) if isinstance(value, MonthDuration) else (0, value)


def read_duration(data: bytes, *_schemas: Any) -> timedelta:
    """Decodes a duration. Raises ValueError or OverflowError."""
    if len(data) != _LAYOUT.size:
        raise ValueError(f"a duration must have {_LAYOUT.size} bytes")
    months, days, milliseconds = _LAYOUT.unpack(data)
    return with_months(months, timedelta(days=days, milliseconds=milliseconds))


def prepare_duration(value: Any, _schema: Any) -> Any:
    """Encodes a timedelta, and returns any other value unchanged. Raises struct.error."""
    if not isinstance(value, timedelta):
        return value
    months, rest = split_months(value)
    return _LAYOUT.pack(months, rest.days, rest.seconds * 1000 + rest.microseconds // 1000)
