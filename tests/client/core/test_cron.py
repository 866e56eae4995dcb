"""The times of cron expressions, above all on the days on which the clocks change."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.client import InvalidArgument
from magnetar.client._core.cron import Cron

FORWARD = datetime(2026, 3, 29, 1, tzinfo=UTC)
BACK = datetime(2026, 10, 25, 1, tzinfo=UTC)
"""The times at which the clocks change in Berlin."""
HOUR = timedelta(hours=1)


def times(cron: Cron, start: datetime, end: datetime) -> list[datetime]:
    found = []
    while (start := cron.after(start)) <= end:
        found.append(start)
    return found


def test_a_time_that_the_clocks_skip_is_matched_when_they_have_changed() -> None:
    assert times(Cron("30 2 * * *", "Europe/Berlin"), FORWARD - 12 * HOUR, FORWARD + 12 * HOUR) == [FORWARD]


def test_a_time_that_the_clocks_repeat_is_matched_once_wherever_the_search_starts() -> None:
    cron = Cron("30 2 * * *", "Europe/Berlin")
    assert times(cron, BACK - 12 * HOUR, BACK + 12 * HOUR) == [BACK - HOUR / 2]
    assert cron.after(BACK + HOUR / 6) == BACK + 24.5 * HOUR


@pytest.mark.parametrize("change", [FORWARD, BACK])
def test_an_interval_has_no_gap_when_the_clocks_change(change: datetime) -> None:
    found = times(Cron("*/15 * * * *", "Europe/Berlin"), change - 2 * HOUR, change + 2 * HOUR)
    assert found == [change + quarter * HOUR / 4 for quarter in range(-7, 9)]


@settings(max_examples=40)
@given(
    st.sampled_from(["30 2 * * *", "0,30 1-3 * * *", "*/20 * * * *", "0 * * * *", "0 0 1 1 *", "15 */10 2 * * *"]),
    st.sampled_from([FORWARD, BACK]),
    st.floats(-4, 2),
    st.floats(0, 4),
)
def test_the_last_time_of_a_period_is_the_last_of_the_list(
    expression: str, change: datetime, start_h: float, length_h: float
) -> None:
    """Instances that start at different times must agree on the times."""
    cron, start = Cron(expression, ZoneInfo("Europe/Berlin")), change + start_h * HOUR
    listed = [time for time in times(cron, change - 6 * HOUR, start + length_h * HOUR) if time > start]
    assert cron.last_between(start, start + length_h * HOUR) == (listed[-1] if listed else None)


def test_the_last_second_of_several_days_is_found() -> None:
    assert Cron("* * * * * *", "UTC").last_between(BACK - 144 * HOUR, BACK + timedelta(seconds=0.9)) == BACK


@pytest.mark.parametrize("expression", ["", "* * * *", "61 * * * *", "0 0 31 2 *", "*/0 * * * *", "@reboot", None])
def test_an_invalid_expression_is_refused(expression: str) -> None:
    with pytest.raises(InvalidArgument, match="cron expression is invalid"):
        Cron(expression, "UTC")


@pytest.mark.parametrize("zone", ["Berlin", "Europe", "", "../etc/passwd", None, 1])
def test_an_unknown_time_zone_is_refused(zone: str) -> None:
    with pytest.raises(InvalidArgument, match="time zone is unknown"):
        Cron("* * * * *", zone)


@pytest.mark.parametrize(
    ("nickname", "expected"),
    [
        ("@hourly", "2026-03-29T02Z"),
        ("@daily", "2026-03-30T00Z"),
        ("@weekly", "2026-04-05T00Z"),
        ("@monthly", "2026-04-01T00Z"),
        ("@yearly", "2027-01-01T00Z"),
    ],
)
def test_a_nickname_matches_the_start_of_its_period(nickname: str, expected: str) -> None:
    assert Cron(nickname, "UTC").after(FORWARD) == datetime.fromisoformat(expected)


@pytest.mark.process
@pytest.mark.parametrize("expression", ["30 6 * * *", "30 2 * * *", "*/20 * * * *"])
@pytest.mark.parametrize("change", [FORWARD, BACK])
def test_zones_of_other_libraries_give_the_same_times_as_their_name(expression: str, change: datetime) -> None:
    import pytz
    from dateutil import tz

    def in_zone(zone):
        return times(Cron(expression, zone), change - 30 * HOUR, change + 30 * HOUR)

    berlin = pytz.timezone("Europe/Berlin")
    for zone in (berlin, change.astimezone(berlin).tzinfo, tz.gettz("Europe/Berlin")):
        assert in_zone(zone) == in_zone("Europe/Berlin"), zone
    assert in_zone(pytz.FixedOffset(60)) == in_zone("Etc/GMT-1")


@pytest.mark.parametrize("hours", [(0, 6, 12, 18), (2,), (3,), (9,)])
@pytest.mark.parametrize("day", ["2025-04-04", "2025-09-05", "2025-09-26", "2025-10-03"])
def test_an_interval_matches_what_the_clocks_show_after_unusual_changes(day: str, hours: tuple[int, ...]) -> None:
    """The clocks in these zones change by half an hour, at a quarter to three, and at midnight."""
    start = datetime.fromisoformat(f"{day}T00Z")
    quarters = [start + number * HOUR / 4 for number in range(1, 300)]
    for zone in map(ZoneInfo, ["Australia/Lord_Howe", "Pacific/Chatham", "America/Santiago"]):
        cron = Cron(f"*/15 {','.join(map(str, hours))} * * *", zone)
        assert times(cron, start, quarters[-1]) == [time for time in quarters if time.astimezone(zone).hour in hours]
