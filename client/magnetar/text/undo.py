"""Describes how to undo a change, and how far back that is possible."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.rpc.offset_ranges import scope_text
from magnetar.runtime.policies import option_name
from magnetar.text.format import human_bytes, human_seconds, number_of
from magnetar.wire.names import SCHEDULE_SUFFIX, restored_name

if TYPE_CHECKING:
    from magnetar.client import TopicDeletion, UndoableChange, UndoWindow
    from magnetar.client._tooling.admin import UndoPoint
    from magnetar.v1.admin_pb2 import OffsetRange

FILTER_SCOPE: Mapping[str, str] = {"former-filter": ""}
DELETION_SCOPE: Mapping[str, str] = {"last-positions": ""}


def time_text(at: datetime) -> str:
    return at.astimezone(UTC).isoformat().replace("+00:00", "Z")


def deleted_messages(deletion: TopicDeletion) -> str:
    text, scheduled = number_of(deletion.messages, "message"), deletion.scheduled_messages
    return f"{text}, {number_of(scheduled, 'scheduled message')}" if scheduled else text


def skip_scope(ranges: Sequence[OffsetRange]) -> Mapping[str, str]:
    """Returns the options that limit a restore to the skipped messages."""
    return {"only": only} if (only := scope_text(ranges)) else {}


def seek_scope(topic: str, position: object) -> Mapping[str, str]:
    """Returns the options that limit a restore to what a seek has passed, in the shard in which it has moved."""
    from magnetar.client import MessageId

    only = {"only": str(position.shard)} if isinstance(position, MessageId) else {}
    return only if topic.endswith(SCHEDULE_SUFFIX) else {**only, **DELETION_SCOPE}


def change_text(change: UndoableChange) -> str:
    if change.subscription is None:
        return "the topic was deleted"
    texts = {"delete": "was deleted", "seek": "was moved", "skip": "skipped messages", "filter": "got another filter"}
    return f"subscription {change.subscription} {texts.get(change.kind, 'was changed')}"


def change_options(change: UndoableChange) -> dict[str, str]:
    """Returns the options of `topics restore` that undo a listed change. A flag has an empty value."""
    values = {"at": time_text(change.at), "subscription": change.subscription, "only": change.only}
    flags = {"former-filter": change.former_filter, "last-positions": change.last_positions, "merge": change.merge}
    return {name: value for name, value in values.items() if value} | {name: "" for name in flags if flags[name]}


def undo_options(
    topic: str, subscription: str, point: UndoPoint, scope: Mapping[str, str], *, is_deleted: bool
) -> tuple[str, dict[str, str]]:
    """Returns the argument and the options of `topics restore` that undo a change. A flag has an empty value."""
    options = {"at": time_text(point.at)}
    if is_deleted:
        return topic, {**options, **DELETION_SCOPE, **({"merge": ""} if point.merges else {})}
    if subscription:
        return topic, options | {"subscription": subscription, **scope}
    return topic, options | {"as": restored_name(topic), "hide-from-patterns": ""}


def undo_command(topic: str, options: Mapping[str, str]) -> str:
    """Names of topics and subscriptions need no quotes in a shell."""
    words = (f"--{name} {value}".rstrip() for name, value in options.items())
    return f"magnetar topics restore {topic} {' '.join(words)}"


def policy_advice(topic: str, reset_settings: Mapping[str, str | None]) -> str:
    """Names the settings that a restore has reset, and says how the topic gets them back."""
    command = f"magnetar topics policy {topic}"
    for name, value in reset_settings.items():
        command += f" --unset {option_name(name)}" if value is None else f" --{option_name(name)} {value}"
    if reset_settings:  # Each of them can drop messages, which the command asks about.
        command += " --yes"
    names = ", ".join(map(option_name, reset_settings))
    if not names:
        return f"the topic keeps all messages until you change that with `{command}`"
    return f"former settings could drop messages, so they are left out: {names}; apply them with `{command}`"


def reach_text(window: UndoWindow) -> str:
    if not window.period_s:
        return "off"
    reach, period = human_seconds(window.reach_s), human_seconds(window.period_s)
    kept = f", with {human_bytes(window.kept_bytes)} of deleted data" if window.kept_bytes else ""
    return f"reaches back {reach}{'' if reach == period else f' of {period}'}{kept}"
