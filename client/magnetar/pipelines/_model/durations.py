"""Parses durations that users give as text, such as `"1 minute"`, or as a timedelta.

Pure: this module does no I/O.
"""

from __future__ import annotations

import re
from datetime import timedelta

from magnetar.client.errors import InvalidArgument

_UNITS = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800}
_TEXT = re.compile(rf"\s*(\d+(?:\.\d+)?)\s*({'|'.join(_UNITS)})s?\s*", re.ASCII)
_MICROSECOND = timedelta(microseconds=1)


def microseconds(what: str, duration: str | timedelta) -> int:
    """Converts a duration to microseconds. Raises InvalidArgument, with `what` as the name of the argument."""
    if isinstance(duration, timedelta):
        found = duration // _MICROSECOND
    elif isinstance(duration, str) and (match := _TEXT.fullmatch(duration)):
        found = round(float(match[1]) * _UNITS[match[2]] * 1_000_000)
    else:
        raise InvalidArgument(
            f'a duration is text such as "30 seconds", "1 minute" or "2 hours", or a timedelta: {what}=`{duration}`'
        )
    if not 0 <= found <= 366 * 86_400_000_000:
        raise InvalidArgument(f"a duration is between nothing and a year: {what}=`{duration}`")
    return found
