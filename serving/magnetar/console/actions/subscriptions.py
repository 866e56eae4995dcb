"""Console actions for a subscription: seek, skip messages, replace the filter and delete."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from magnetar.client import LATEST, Client, CursorDescription
from magnetar.client._tooling.admin import skip_messages, skip_ranges
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes, whole_number
from magnetar.console.actions.controls import control_changes
from magnetar.console.actions.undo import undoable
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, command, number, short, subscription_path, topic_path
from magnetar.rpc.offset_ranges import parsed_ranges, ranges_text
from magnetar.text.format import number_of
from magnetar.text.position import HINT, message_id, parse_position, parse_time
from magnetar.text.skips import skipped_text
from magnetar.text.undo import DELETION_SCOPE, FILTER_SCOPE, seek_scope, skip_scope
from magnetar.wire.filters import covers, filter_of, filter_text, parse_filter

_SKIP = [
    FormField("count", "number of messages", kind="number", hint="the oldest are skipped first"),
    FormField("until", "published before", hint="a time in UTC"),
    FormField("id", "message id", hint="skips only this message"),
]
_FILTER = [FormField("where", "new filter", kind="lines", hint="one NAME=VALUE on each line, or nothing for no filter")]


def subscription_changes(client: Client, topic: str, name: str) -> Changes:
    changes = _changes(client, topic, name)
    changes = {path: replace(one, run=undoable(client, topic, one.run, name)) for path, one in changes.items()}
    return {**changes, **control_changes(client, topic, name)}


def _changes(client: Client, topic: str, name: str) -> Changes:
    subscriptions = client.admin.subscriptions
    words = (short(topic), name)
    back = (f"Subscription {name}", subscription_path(topic, name))
    seek, skip = partial(_seek, client, topic, name), partial(_skip, client, topic, name)

    async def delete(_values: Values, dry_run: bool) -> Outcome:
        deleted = await subscriptions.delete(topic, name, dry_run=dry_run)
        verb = "would be" if dry_run else "was"
        text = f"{name} {verb} deleted, along with its backlog of {number_of(deleted.backlog_messages, 'message')}"
        link = None if dry_run else (f"Topic {short(topic)}", topic_path(topic))
        command_line = command("subscriptions", "delete", *words)
        return Outcome(text, "Delete subscription", command=command_line, link=link, undo_scope=DELETION_SCOPE)

    return {
        "move": PageChange(
            f"Move {name} to another position", seek, back, [FormField("to", "new position", "earliest", hint=HINT)]
        ),
        "skip": PageChange(f"Skip messages of {name}", skip, back, _SKIP),
        "filter": PageChange(f"Replace the filter of {name}", partial(_set_filter, client, topic, name), back, _FILTER),
        "delete": PageChange(f"Delete {name}", delete, back, typed=name),
    }


async def _seek(client: Client, topic: str, name: str, values: Values, dry_run: bool) -> Outcome:
    subscriptions, to = client.admin.subscriptions, values.get("to", "")
    position, latest = parse_position(to), datetime.now(UTC).isoformat() if dry_run else values.get("latest", "")
    if position is LATEST:  # The messages that arrive after the preview are not skipped.
        position = parse_position(latest)
    before = {one.shard: one for one in (await subscriptions.describe(topic, name)).shards}
    after = await subscriptions.seek(topic, name, position, dry_run=dry_run)
    return Outcome(
        f"{name} {'would be moved' if dry_run else 'was moved'} to {to}",
        "Move subscription",
        [_moves(before, after)],
        command=command("subscriptions", "seek", short(topic), name, "--to", to),
        chosen={"latest": latest},
        undo_scope=seek_scope(topic, position),
    )


async def _skip(client: Client, topic: str, name: str, values: Values, dry_run: bool) -> Outcome:
    count, until, id = whole_number(values, "count"), values.get("until", "").strip(), values.get("id", "").strip()
    if [bool(count), bool(until), bool(id)].count(True) != 1:
        raise ValueError("fill in exactly one field: a number of messages, a time or a message id")
    time, one = parse_time(until) if until else None, message_id(id) if id else None
    if until and time is None:
        raise ValueError(f"{until!r} is not a time: use one such as 2026-12-20 13:00")
    if id and one is None:
        raise ValueError(f"{id!r} is not a message id: use one such as 7:88123")
    # By now, the same count or time could select messages that the preview did not include.
    if dry_run or id:
        skipped, ranges = await skip_messages(client, topic, name, count, time, one, dry_run=dry_run)
    else:
        skipped, ranges = await skip_ranges(client, topic, name, parsed_ranges(values.get("ranges", "")))
    option = ("--count", str(count)) if count else ("--id", id) if id else ("--until", until)
    return Outcome(
        f"{name} {'would skip' if dry_run else 'has skipped'} {skipped_text(skipped, '', dry_run=dry_run)}",
        f"Skip {number_of(skipped, 'message')}" if skipped else "",
        command=command("subscriptions", "skip", short(topic), name, *option),
        chosen={"ranges": ranges_text(ranges)},
        undo_scope=skip_scope(ranges),
    )


async def _set_filter(client: Client, topic: str, name: str, values: Values, dry_run: bool) -> Outcome:
    conditions = [line.strip() for line in values.get("where", "").splitlines() if line.strip()]
    after, allow_drop = parse_filter(conditions), dry_run or bool(values.get("drops"))
    before = filter_of(
        await client.admin.subscriptions.set_filter(topic, name, dict(after), allow_drop=allow_drop, dry_run=dry_run)
    )
    if before == after:
        return Outcome(f"{name} already has this filter")
    drops = not covers(after, before)
    options = [word for one in conditions for word in ("--where", one)] or ["--remove"]
    verb = "would change" if dry_run else "has changed"
    return Outcome(
        f"The filter of {name} {verb} from {filter_text(before)} to {filter_text(after)}",
        "Replace filter",
        remarks=notes(["Waiting messages that the new filter does not match are dropped"] if drops else []),
        command=command("subscriptions", "set-filter", short(topic), name, *options, *["--allow-drop"] * drops),
        chosen={"drops": "yes" if drops else ""},
        undo_scope=FILTER_SCOPE,
        basis=before,
    )


def _moves(before: Mapping[int, CursorDescription], after: Sequence[CursorDescription]) -> Section:
    return Section(
        "",
        ("shard", "current offset", "new offset", "effect"),
        [
            (Cell(str(one.shard)), number(old.floor), number(one.floor), Cell(_effect(old, one)))
            for one in after
            if (old := before.get(one.shard, one))
        ],
        "No shards are affected.",
    )


def _effect(old: CursorDescription, new: CursorDescription) -> str:
    if new.floor < old.floor or (new.floor == old.floor and old.acked_above_floor):
        return number_of(old.floor - new.floor + old.acked_above_floor, "message") + " to redeliver"
    if new.floor > old.floor:
        return f"{number_of(max(0, old.backlog_messages - new.backlog_messages), 'message')} skipped"
    return "no change"
