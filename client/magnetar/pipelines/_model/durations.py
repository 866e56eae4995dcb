"""Parses durations that users give as text, such as `"1 minute"` or `"1m"`, or as a timedelta.

Pure: this module does no I/O.
"""

from datetime import timedelta

from magnetar.client._tooling.values import seconds_of
from magnetar.client.errors import InvalidArgument

_MICROSECOND = timedelta(microseconds=1)


def microseconds(what: str, duration: str | timedelta) -> int:
    """Converts a duration to microseconds. Raises InvalidArgument, with `what` as the name of the argument."""
    if isinstance(duration, timedelta):
        found = duration // _MICROSECOND
    elif isinstance(duration, str) and (seconds := seconds_of(duration)) is not None:
        found = round(seconds * 1_000_000)
    else:
        raise InvalidArgument(
            f'a duration must be text such as "30 seconds" or "2 hours", or a timedelta: {what}=`{duration}`'
        )
    if not 0 <= found <= 366 * 86_400_000_000:
        raise InvalidArgument(f"a duration must be between zero and one year: {what}=`{duration}`")
    return found
