"""Timestamps with nanoseconds, which Protobuf and ISO 8601 text have and Python's datetime lacks.

Pure: this module does no I/O.
"""

import re
from datetime import datetime, timedelta, tzinfo
from typing import Any, Self, SupportsIndex, cast

_FINER_DIGITS = re.compile(r"[.,][0-9]{6}([0-9]*[1-9])")
_MICROSECONDS_END = len("2025-05-01T12:00:00.000000")


class NanoDatetime(datetime):
    """A datetime that also has nanoseconds, like the Timestamp of pandas.

    The nanoseconds count for equality and appear in `isoformat`. They survive copying, `replace`, `astimezone` and
    adding a timedelta. Ordering and the difference of two timestamps have the precision of a datetime.

    Attributes:
        nanosecond: The nanoseconds after the microsecond, from 0 to 999.
    """

    nanosecond = 0

    def isoformat(self, sep: str = "T", timespec: str = "auto") -> str:
        if timespec != "auto" or not self.nanosecond:
            return super().isoformat(sep, timespec)
        text = super().isoformat(sep, "microseconds")
        return f"{text[:_MICROSECONDS_END]}{self.nanosecond:03}{text[_MICROSECONDS_END:]}"

    def astimezone(self, tz: tzinfo | None = None) -> Self:
        return self._keeping_nanoseconds(_plain(self).astimezone(tz))

    def replace(self, *parts: Any, **named: Any) -> Self:
        """Works like `datetime.replace`. Setting `microsecond` removes the nanoseconds."""
        found = _plain(self).replace(*parts, **named)
        return cast("Self", found) if "microsecond" in named else self._keeping_nanoseconds(found)

    def __add__(self, other: timedelta) -> Self:
        return self._keeping_nanoseconds(_plain(self) + other)

    __radd__ = __add__

    def __sub__(self, other: Any) -> Any:
        return self + -other if isinstance(other, timedelta) else super().__sub__(other)

    def __eq__(self, other: object) -> bool:
        return self.nanosecond == getattr(other, "nanosecond", 0) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = datetime.__hash__

    def __repr__(self) -> str:
        return f"<NanoDatetime {self.isoformat()}>"

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return with_nanoseconds, (_plain(self), self.nanosecond)

    def _keeping_nanoseconds(self, value: datetime) -> Self:
        return cast("Self", with_nanoseconds(value, self.nanosecond))


def with_nanoseconds(value: datetime, nanosecond: int) -> datetime:
    """Returns a NanoDatetime, or the datetime itself if `nanosecond` is 0."""
    if not nanosecond:
        return value
    found = NanoDatetime.combine(value.date(), value.timetz())
    found.nanosecond = nanosecond
    return found


def parse_timestamp(text: str) -> datetime:
    """Parses ISO 8601 text without cutting off digits, as `datetime.fromisoformat` would. Raises ValueError."""
    if len(digits := finer_digits(text)) > 3:
        raise ValueError("the timestamp has digits below a nanosecond")
    return with_nanoseconds(datetime.fromisoformat(text), int(digits.ljust(3, "0")))


def finer_digits(text: str) -> str:
    """Returns the digits below a microsecond in the text of a time, without trailing zeros."""
    return found[1] if (found := _FINER_DIGITS.search(text)) else ""


def _plain(value: datetime) -> datetime:
    return datetime.combine(value.date(), value.timetz())
