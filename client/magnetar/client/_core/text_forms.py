"""Converts durations, times and sizes from the text forms that the command line prints and accepts.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

from magnetar.client.errors import InvalidArgument
from magnetar.runtime.durations import parse_seconds

Duration: TypeAlias = float | timedelta | str
"""A number of seconds, a timedelta, or a text such as "90s", "36h" or "8 days"."""


def seconds_of(duration: object) -> float | None:
    """Returns the seconds in a `Duration`, or None if the value is not one."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str):
        return parse_seconds(duration)
    return duration if isinstance(duration, int | float) else None


def quantity_of(name: str, value: object, parse: Callable[[str], int]) -> object:
    """Parses an argument that is a text such as "10MB", and returns other values unchanged. Raises InvalidArgument."""
    try:
        return parse(value) if isinstance(value, str) else value
    except ValueError as error:
        raise InvalidArgument(f"invalid {name}: {error}") from None


def time_of(text: str) -> datetime | None:
    """Parses an ISO 8601 time, which is in UTC unless it has an offset. Returns None if the text is not a time."""
    text = text.strip().removesuffix(" UTC")
    if text.isdecimal():
        return None  # Python would parse some timestamps as dates.
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        return None
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time
