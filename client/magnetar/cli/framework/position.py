"""Parses positions in a topic."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed
from magnetar.cli.framework.output import note

if TYPE_CHECKING:
    from magnetar.client import Position


def parse_position(text: str, *, message_ids: bool) -> Position:
    """Parses earliest, latest, a time (UTC unless it has an offset) or a message id. Raises CommandFailed."""
    from magnetar.client.errors import InvalidArgument
    from magnetar.client.message_id import MessageId
    from magnetar.client.positions import EARLIEST, LATEST

    if text in ("earliest", "latest"):
        return EARLIEST if text == "earliest" else LATEST
    if message_ids:
        try:
            return MessageId.parse(text)
        except InvalidArgument:
            pass
    time = _time(text)
    if time is None:
        known = "earliest, latest, " + ("a message id such as 3:1200, " if message_ids else "")
        raise CommandFailed(f"not a position: {text!r}; use {known}or a time such as 2013-01-31T12:00:00Z", EXIT_USAGE)
    return time


def parse_time(text: str) -> datetime:
    """Parses a time, which is UTC unless it has an offset. Raises CommandFailed."""
    time = _time(text)
    if time is None:
        raise CommandFailed(f"not a time: {text!r}; use one such as 2013-01-31T12:00:00Z", EXIT_USAGE)
    return time


def _time(text: str) -> datetime | None:
    """Parses a time, or returns None if the text is not a time."""
    if text.isdecimal() and len(text) > len("20130131"):
        return None  # Milliseconds since 1970. Python would parse some of these as a date in the year 1767.
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        return None
    if time.tzinfo is None:
        time = time.replace(tzinfo=UTC)
        note(f"{text} has no time zone, so it is read as {time.isoformat()}")
    return time
