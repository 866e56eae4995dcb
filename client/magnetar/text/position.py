"""Parses the topic positions that users type into form fields.

Pure: this module does no I/O.
"""

from __future__ import annotations

from datetime import UTC, datetime

from magnetar.client import EARLIEST, LATEST, InvalidArgument, MessageId, Position

HINT = "latest, earliest, a time in UTC such as 2026-12-20 13:00, or a message id such as 7:88123"


def parse_position(text: str) -> Position:
    """Parses `latest`, `earliest`, a time or a message id. Raises ValueError."""
    text = text.strip()
    if text in ("latest", "earliest"):
        return LATEST if text == "latest" else EARLIEST
    if (id := message_id(text)) is not None:
        return id
    time = parse_time(text)
    if time is None:
        raise ValueError(f"{text!r} is not a position: use {HINT}")
    return time


def parse_time(text: str) -> datetime | None:
    """Parses an ISO 8601 time, which is in UTC unless it has an offset. Returns None if the text is not a time."""
    text = text.strip()
    if text.isdecimal() and len(text) > len("20130131"):
        return None  # Python would parse some millisecond timestamps as a date in the year 1767.
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        return None
    return time if time.tzinfo else time.replace(tzinfo=UTC)


def message_id(text: str) -> MessageId | None:
    """Parses a message id. Returns None if the text is not a message id or has no offset."""
    try:
        found = MessageId.parse(text.strip())
    except InvalidArgument:
        return None
    return None if found.offset is None else found
