"""Windows of days, weeks or months that begin at midnight in a time zone.

Such windows differ in length. A day has 23 or 25 hours when the clocks change.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo

from magnetar.pipelines._model.event_time import DAY_US, WindowSize

MONTH_US = 2_629_746 * 1_000_000
"""The average length of a month."""

_EPOCH = date(1970, 1, 1).toordinal()
_FIRST_MONDAY = 4
_DAYS_OF_400_YEARS = 146_097


@dataclass(frozen=True, slots=True)
class CalendarSize(WindowSize):
    """Windows that start every `every_us // unit_us` days or months. `every_us` and `over_us` are average lengths.

    The *period* with the number 0 starts on 1 January 1970, or on the following Monday if it consists of whole weeks.
    """

    unit_us: int
    zone: ZoneInfo

    def last_end(self, time_us: int) -> int:
        return _start(self, self._period(time_us) + self.over_us // self.every_us)

    def first_end(self, time_us: int) -> int:
        return _start(self, self._period(time_us) + 1)

    def closed_before(self, time_us: int) -> int:
        return _start(self, self._period(time_us))

    def start_of(self, end_us: int) -> int:
        return _start(self, self._period(end_us - 1) + 1 - self.over_us // self.every_us)

    def first_day(self, end_us: int) -> int:
        return _first_day(self, self._period(self.start_of(end_us)))

    def _period(self, time_us: int) -> int:
        """Returns the number of the period that contains a time."""
        number = time_us // self.every_us
        while _start(self, number) > time_us:
            number -= 1
        while _start(self, number + 1) <= time_us:
            number += 1
        return number


def _first_day(size: CalendarSize, period: int) -> int:
    """Returns the first day of a period, in days since 1970."""
    units = size.every_us // size.unit_us
    if size.unit_us == DAY_US:
        return period * units + (0 if units % 7 else _FIRST_MONDAY)
    # The calendar repeats every 400 years, so a year that `date` does not support is computed from a supported year.
    cycles, month = divmod(period * units, 400 * 12)
    return cycles * _DAYS_OF_400_YEARS + date(1970 + month // 12, month % 12 + 1, 1).toordinal() - _EPOCH


@lru_cache(4096)
def _start(size: CalendarSize, period: int) -> int:
    """Returns the first moment of a period.

    If a clock change repeats midnight, that is the first midnight. If a clock change skips midnight, it is the end of
    the skipped hour.
    """
    day = _first_day(size, period)
    midnight = datetime.fromordinal(min(max(day + _EPOCH, 2), date.max.toordinal() - 1))
    return day * DAY_US - (size.zone.utcoffset(midnight) or timedelta()) // timedelta(microseconds=1)
