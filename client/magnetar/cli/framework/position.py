"""Parses the positions and times in options, and turns mistakes into usage errors."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed
from magnetar.cli.framework.output import note

if TYPE_CHECKING:
    from magnetar.client import Position
    from magnetar.wire.filters import Filter


def parse_position(text: str, *, message_ids: bool) -> Position:
    """Parses earliest, latest, a time (UTC unless it has an offset) or a message id. Raises CommandFailed."""
    from magnetar.text import position

    try:
        return position.parse_position(text, message_ids=message_ids, note=note)
    except ValueError as error:
        raise CommandFailed(str(error), EXIT_USAGE) from None


def parse_start(text: str) -> Position:
    """Parses the start of a new subscription: unfinished, earliest, latest or a time. Raises CommandFailed."""
    from magnetar.client import UNFINISHED

    return UNFINISHED if text.strip() == "unfinished" else parse_position(text, message_ids=False)


def parse_time(text: str, *, is_past: bool = False) -> datetime:
    """Parses a time, which is UTC unless it has an offset. Raises CommandFailed."""
    from magnetar.text import position

    time = position.parse_past_time(text, datetime.now(UTC), note) if is_past else position.parse_time(text, note=note)
    if time is None:
        relative = " or '10m ago'" if is_past else ""
        raise CommandFailed(f"not a time: {text!r}; use one such as 2013-01-31T12:00:00Z{relative}", EXIT_USAGE)
    return time


def parse_where(assignments: list[str] | None) -> Filter:
    """Parses the values of --where."""
    from magnetar.wire.filters import InvalidFilter, parse_filter

    try:
        return parse_filter(assignments or ())
    except InvalidFilter as error:
        raise CommandFailed(f"--where: {error}", EXIT_USAGE) from None
