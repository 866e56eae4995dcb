"""Converts durations, times and sizes from the text forms that the command line prints and accepts.

Pure: this module does no I/O.
"""

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

from magnetar.client.errors import InvalidArgument
from magnetar.runtime.durations import parse_seconds
from magnetar.runtime.message_rates import RATE_MAX, RATE_MIN, parse_message_rate

Duration: TypeAlias = float | timedelta | str
"""A number of seconds, a timedelta, or a text such as "90s", "36h" or "8 days"."""

_NUMBER = re.compile(r"\s*\d{1,20}(\.\d{1,20})?\s*", re.ASCII)


def seconds_of(duration: object) -> float | None:
    """Returns the seconds in a `Duration`, or None if the value is not one.

    Raises:
        InvalidArgument: The unit of a text is missing or ambiguous, as in "6" or "6M".
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str):
        if _NUMBER.fullmatch(duration) and float(duration):
            raise InvalidArgument(f"a duration as a text needs a unit, such as '30s' or '2h' (duration=`{duration}`)")
        try:
            return parse_seconds(duration)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    return duration if isinstance(duration, int | float) else None


def pause_ms_of(duration: object) -> int:
    """Returns the length of a pause in milliseconds. Raises InvalidArgument."""
    seconds = seconds_of(duration)
    if seconds is None or not 0 < seconds < 1e15:
        raise InvalidArgument(f"a pause must have a positive duration, such as 30 or '10m' (duration=`{duration}`)")
    return math.ceil(1000 * seconds)


def wait_seconds_of(wait: object, now: Callable[[], float]) -> float | None:
    """Like `seconds_of`, but also accepts the value of HTTP's `Retry-After` header: seconds, or a date.

    `now` returns the seconds since 1970.
    """
    if not isinstance(wait, str):
        return seconds_of(wait)
    if _NUMBER.fullmatch(wait):
        return float(wait)
    if (seconds := seconds_of(wait)) is not None:
        return seconds
    from email.utils import parsedate_to_datetime  # The package is slow to import.

    try:
        time = parsedate_to_datetime(wait)
    except ValueError, OverflowError:
        return None
    return max(0.0, time.replace(tzinfo=time.tzinfo or UTC).timestamp() - now())


def message_rate_of(rate: object) -> float:
    """Returns the messages per second of a number, or of a text such as "20/s". Raises InvalidArgument."""
    per_s = parse_message_rate(rate) if isinstance(rate, str) else rate
    if isinstance(per_s, bool) or not isinstance(per_s, int | float):
        raise InvalidArgument(f"a rate is a number of messages per time, such as 20/s, 5/min or 100/h (rate=`{rate}`)")
    if per_s == 0:
        raise InvalidArgument("the rate cannot be 0: to stop deliveries, pause the subscription")
    if not RATE_MIN <= per_s <= RATE_MAX:
        raise InvalidArgument(f"the rate must be from 1/min to {RATE_MAX:.0f}/s (rate=`{rate}`)")
    return per_s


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
