"""Describes how to undo a change, and how far back that is possible."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.text.format import human_bytes, human_seconds
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION, SCHEDULE_SUFFIX, restored_name

if TYPE_CHECKING:
    from magnetar.client import UndoWindow


def time_text(at: datetime) -> str:
    return at.astimezone(UTC).isoformat().replace("+00:00", "Z")


def topic_to_restore(topic: str, subscription: str) -> str:
    """A schedule is restored with its topic."""
    return topic.removesuffix(SCHEDULE_SUFFIX) if subscription == SCHEDULE_SUBSCRIPTION else topic


def undo_command(topic: str, at: datetime, *, is_deleted: bool = False) -> str:
    """Returns the command that undoes the changes since a time. Names of topics need no quotes in a shell."""
    target = "" if is_deleted else f" --as {restored_name(topic)}"
    return f"magnetar topics restore {topic} --at {time_text(at)}{target}"


def reach_text(window: UndoWindow) -> str:
    if not window.period_s:
        return "off"
    reach, period = human_seconds(window.reach_s), human_seconds(window.period_s)
    kept = f", with {human_bytes(window.kept_bytes)} of deleted data" if window.kept_bytes else ""
    return f"reaches back {reach}{'' if reach == period else f' of {period}'}{kept}"
