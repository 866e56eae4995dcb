"""The times of a cron expression in a time zone.

Pure: this module does no I/O, apart from loading the time zone.
"""

from bisect import bisect_left
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from magnetar.client.errors import InvalidArgument, MagnetarError

_SECOND = timedelta(seconds=1)
_DAY = timedelta(days=1)
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Cron:
    """A cron expression of five fields, or of six with the seconds first. All results are in UTC."""

    def __init__(self, expression: str, timezone: str | tzinfo) -> None:
        """Raises InvalidArgument if the expression or the time zone is invalid."""
        try:
            from cronsim import CronSim, CronSimError
        except ImportError:
            raise MagnetarError("periodic messages need the package cronsim: install magnetar[cron]") from None
        self._iterate = CronSim
        self._expression = _NICKNAMES.get(expression.strip().lower(), expression) if isinstance(expression, str) else ""
        self._zone = _zone_of(timezone)
        fields = self._expression.split()
        self._is_fixed_time = len(fields) == 5 and not any(field.startswith("*") for field in fields[:2])
        try:
            CronSim(self._expression, datetime.now(UTC))
        except CronSimError as error:
            raise InvalidArgument(
                f"the cron expression is invalid ({str(error).lower()}): write minute, hour, day of month, month and "
                f"day of week, such as '30 6 * * MON-FRI' (cron=`{expression}`)"
            ) from None

    def after(self, time: datetime) -> datetime | None:
        """Returns the first matching time after `time`, or None if there is none in the next 50 years."""
        if self._is_fixed_time:
            return self._first_match(time, self._zone)
        # cronsim advances by whole hours, and misses matches after a clock change that is not by or on a whole hour. So
        # search each period with its own fixed offset.
        start = time.astimezone(UTC).replace(microsecond=0) + _SECOND
        while start.year <= time.year + 50:
            match = self._first_match(start - _SECOND, timezone(self._offset(start)))
            if match is None or (change := self._clock_change(start, match)) is None:
                return match
            start = change
        return None

    def _offset(self, time: datetime) -> timedelta:
        return time.astimezone(self._zone).utcoffset() or timedelta()

    def _clock_change(self, start: datetime, end: datetime) -> datetime | None:
        """Returns the first second up to `end` that has another UTC offset than `start`, or None."""
        offset = self._offset(start)
        while self._offset(later := min(start + _DAY, end)) == offset:
            if later == end:
                return None
            start = later
        seconds = range((later - start) // _SECOND)
        return start + _SECOND * bisect_left(seconds, True, key=lambda n: self._offset(start + n * _SECOND) != offset)

    def _first_match(self, time: datetime, zone: tzinfo) -> datetime | None:
        # When the clocks have just gone back, cronsim may begin with a match from before the change.
        matches = (match.astimezone(UTC) for match in self._iterate(self._expression, time.astimezone(zone)))
        return next((match for match in matches if match > time), None)

    def last_between(self, start: datetime, end: datetime) -> datetime | None:
        """Returns the last matching time that is after `start` and not after `end`, or None.

        The search halves the interval, because an expression may match every second of several days.
        """
        last = self.after(start)
        if last is None or last > end:
            return None
        while end - last >= _SECOND:
            middle = last + (end - last) / 2
            following = self.after(middle)
            if following is not None and following <= end:
                last = following
            else:
                end = middle
        return last


def _zone_of(timezone: str | tzinfo) -> tzinfo:
    if isinstance(timezone, tzinfo):
        # A pytz zone keeps one UTC offset during date arithmetic, so times would be wrong after a clock change.
        name = getattr(timezone, "zone", None)
        if not isinstance(name, str):
            return timezone
        timezone = name
    try:
        return UTC if timezone == "UTC" else ZoneInfo(timezone)
    except KeyError, ValueError, TypeError, OSError:
        raise InvalidArgument(
            "the time zone is unknown: use a name such as Europe/Berlin, and install the package tzdata if the system "
            f"has no time zone database (timezone=`{timezone}`)"
        ) from None
