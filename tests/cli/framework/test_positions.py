"""Positions as people type them."""

from datetime import UTC, datetime

import pytest

from magnetar.cli.data.produce import _due_time
from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.position import parse_position
from magnetar.text.position import parse_past_time


def test_a_time_without_a_zone_is_utc_and_the_command_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse_position("2013-01-31T12:00:00", message_ids=False) == datetime(2013, 1, 31, 12, tzinfo=UTC)
    assert "has no time zone, so it is read as 2013-01-31T12:00:00+00:00" in capsys.readouterr().err
    parse_position("2013-01-31T12:00:00+01:00", message_ids=False)
    assert capsys.readouterr().err == ""


def test_milliseconds_since_1970_are_no_time() -> None:
    assert parse_position("20130131", message_ids=False) == datetime(2013, 1, 31, tzinfo=UTC)
    with pytest.raises(CommandFailed, match="not a position"):
        parse_position("1767010212345", message_ids=False)


def test_a_due_time_is_a_time_or_a_period_and_not_both() -> None:
    assert _due_time("2013-01-31T12:00:00Z", None) == datetime(2013, 1, 31, 12, tzinfo=UTC)
    assert _due_time(None, None) is None
    with pytest.raises(CommandFailed, match="use one of them"):
        _due_time("2013-01-31T12:00:00Z", 5.0)
    with pytest.raises(CommandFailed, match="not a time: 'tomorrow'"):
        _due_time("tomorrow", None)


@pytest.mark.parametrize(
    "text",
    ["2013-01-31 09:37:00 UTC", "2013-01-31 09.37", "9:37", "10:37+01:00", "60 minutes ago", "1h ago", "3600s ago"],
)
def test_a_past_time_can_be_typed_as_people_write_it(text):
    assert parse_past_time(text, datetime(2013, 1, 31, 10, 37, tzinfo=UTC), print) == datetime(
        2013, 1, 31, 9, 37, tzinfo=UTC
    )


@pytest.mark.parametrize("text", ["2013-01-31 06.42.35", "2013-01-31T06.42.35.000Z", "22:42:35-08:00"])
def test_dotted_seconds_and_the_date_of_another_time_zone_are_understood(text):
    now = datetime(2013, 1, 31, 6, 43, tzinfo=UTC)
    assert parse_past_time(text, now, print) == datetime(2013, 1, 31, 6, 42, 35, tzinfo=UTC)


@pytest.mark.parametrize("text", ["2 months ago", "5ms ago", "25:00", "ago"])
def test_other_text_is_no_past_time(text):
    assert parse_past_time(text, datetime.now(UTC), print) is None
