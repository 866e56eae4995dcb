"""Checks the arguments of `Pipeline.sql` that describe windows.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.calendar_windows import MONTH_US, CalendarSize
from magnetar.pipelines._model.durations import microseconds
from magnetar.pipelines._model.event_time import DAY_US, SECOND_US, WindowSize
from magnetar.pipelines._model.steps import Session

WINDOW_US_MIN = SECOND_US
WINDOWS_OF_A_ROW_MAX = 1000

Duration = str | timedelta

_MONTHS = re.compile(r"\s*(\d{1,4})\s*(month|year)s?\s*", re.IGNORECASE | re.ASCII)


def window_size(every: Duration | None, over: Duration | None, timezone: str | None) -> WindowSize | None:
    """Returns the size of the windows, or None without `every`. Raises InvalidArgument."""
    if every is None:
        if over is not None or timezone is not None:
            raise InvalidArgument('over= and timezone= need windows: add every="1 day"')
        return None
    every_us, in_months = _length("every", every)
    over_us, over_in_months = (every_us, in_months) if over is None else _length("over", over)
    if (
        every_us < WINDOW_US_MIN
        or in_months != over_in_months
        or over_us % every_us
        or not every_us <= over_us <= every_us * WINDOWS_OF_A_ROW_MAX
    ):
        raise InvalidArgument(
            "`every` must be at least a second, and `over` must be a multiple of `every`, at most "
            f"{WINDOWS_OF_A_ROW_MAX} times as long: every=`{every}` over=`{over}`"
        )
    if not in_months and timezone is None:
        return WindowSize(every_us, over_us)
    if not in_months and every_us % DAY_US:
        raise InvalidArgument(f"timezone= needs windows of whole days, weeks or months (every=`{every}`)")
    return CalendarSize(every_us, over_us, MONTH_US if in_months else DAY_US, _zone(timezone or "UTC"))


def _length(what: str, duration: Duration) -> tuple[int, bool]:
    """Returns the average length of a duration, and whether it is given in months or years."""
    if not (found := _MONTHS.fullmatch(duration) if isinstance(duration, str) else None):
        return microseconds(what, duration), False
    if (months := int(found[1]) * (12 if found[2].lower() == "year" else 1)) > 12:
        raise InvalidArgument(f"a duration must be between zero and one year: {what}=`{duration}`")
    return months * MONTH_US, True


def _zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name)
    except OSError, TypeError, ValueError, ZoneInfoNotFoundError:
        raise InvalidArgument(
            f"this machine does not know the time zone: use a name such as Europe/Berlin, and install the package "
            f"tzdata if the system has no time zones (timezone=`{name}`)"
        ) from None


def session_of(gap: Duration | None, per: Sequence[str], *, has_other_windows: bool) -> Session | None:
    """Returns the definition of the sessions, or None if the step has none. Raises InvalidArgument."""
    if gap is None and not per:
        return None
    if gap is None or not per:
        raise InvalidArgument('session windows need both session= and per=, as in session="30 minutes", per="user_id"')
    if has_other_windows:
        raise InvalidArgument(
            "a query with sessions reads one stream, and cannot use every=, within= or a table's history"
        )
    return Session(microseconds("session", gap), tuple(per))


def check_streams(streams: Sequence[str], within: Mapping[str, int]) -> None:
    """Raises InvalidArgument unless exactly one of a query's streams is divided into windows."""
    if unknown := within.keys() - set(streams):
        raise InvalidArgument(f"within= must name streams of the query: stream=`{min(unknown)}` streams=`{streams}`")
    windowed = [one for one in streams if one not in within]
    if not windowed:
        raise InvalidArgument(
            "the query reads no stream that can be divided into windows: leave one stream out of within="
        )
    if len(windowed) > 1:
        raise InvalidArgument(
            f"{windowed[1]} is a second stream, and only one stream can be divided into windows: say how far "
            f'around each window its rows are visible, such as within={{"{windowed[1]}": "10 minutes"}}, '
            "or declare it with table()"
        )
