"""Parses the topic positions that users type into options and form fields.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from magnetar.client import EARLIEST, LATEST, InvalidArgument, MessageId, Position

HINT = "latest, earliest, a time in UTC such as 2026-12-20 13:00, or a message id such as 7:88123"
_HINT_WITHOUT_IDS = "latest, earliest, or a time in UTC such as 2026-12-20 13:00"
_UNITS_S = {"second": 1, "minute": 60, "hour": 3_600, "day": 86_400}


def parse_position(text: str, *, message_ids: bool = True, note: Callable[[str], None] | None = None) -> Position:
    """Parses `latest`, `earliest`, a time or, if `message_ids` is true, a message id. Raises ValueError.

    `note` is passed to `parse_time`.
    """
    text = text.strip()
    if text in ("latest", "earliest"):
        return LATEST if text == "latest" else EARLIEST
    if message_ids and (id := message_id(text)) is not None:
        return id
    time = parse_time(text, note=note)
    if time is None:
        raise ValueError(f"{text!r} is not a position: use {HINT if message_ids else _HINT_WITHOUT_IDS}")
    return time


def parse_time(text: str, *, note: Callable[[str], None] | None = None) -> datetime | None:
    """Parses an ISO 8601 time. Returns None if the text is not a time.

    A time without an offset is in UTC, and `note` is called with a sentence that says so.
    """
    text = text.strip()
    if text.isdecimal() and len(text) > len("20130131"):
        return None  # Python would parse some millisecond timestamps as a date in the year 1767.
    # Python would read the minutes of `15.37` as a fraction of a second.
    iso = re.sub(r"(?i) ?(UTC|GMT)$", "Z", text)
    iso = re.sub(r"(?<=[ T])\d\d(\.\d\d){1,2}(?!\d)", lambda found: found[0].replace(".", ":"), iso)
    try:
        time = datetime.fromisoformat(iso)
    except ValueError:
        return None
    if time.tzinfo is None:
        time = time.replace(tzinfo=UTC)
        if note is not None:
            note(f"{text} has no time zone, so it is read as {time.isoformat()}")
    return time


def parse_past_time(text: str, now: datetime, note: Callable[[str], None]) -> datetime | None:
    """Like `parse_time`, but also parses `10 minutes ago`, and a time on the day of `now`."""
    text = text.strip()
    if ago := re.fullmatch(r"(\d{1,5}) ?(?!ms)([a-z]+?)s? ago", text):
        units_s = [seconds for unit, seconds in _UNITS_S.items() if unit.startswith(ago[2])]
        time = now - timedelta(seconds=int(ago[1]) * units_s[0]) if units_s else None
    elif hour := re.match(r"\d\d?(?=:)", text):
        time = parse_time(f"{now.date()} {hour[0].zfill(2)}{text[hour.end() :]}")
        if time is not None:  # Another time zone can have another date.
            time = datetime.combine(now.astimezone(time.tzinfo).date(), time.timetz())
    else:
        return parse_time(text, note=note)
    if time is not None:
        note(f"{text} is read as {time.isoformat()}")
    return time


def message_id(text: str) -> MessageId | None:
    """Parses a message id. Returns None if the text is not a message id or has no offset."""
    try:
        found = MessageId.parse(text.strip())
    except InvalidArgument:
        return None
    return None if found.offset is None else found
