"""The console action for a Kafka consumer group: reset its offsets in one topic."""

import re
from collections.abc import Sequence
from datetime import datetime

from magnetar.client import EARLIEST, LATEST, Client, Edge, OffsetChange
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, command, measured, number, short, subscription_path
from magnetar.text.format import number_of
from magnetar.text.offset_changes import effect, skipped
from magnetar.text.position import parse_time

_TARGETS = ("earliest", "latest", "a time", "an offset", "a shift")
_FIELDS = (
    FormField("to", "reset to", "earliest", "select", choices=_TARGETS),
    FormField("value", "time, offset or shift", hint="such as 2026-12-20 13:00 (UTC), 88123 or -100"),
    FormField("partitions", "partitions", hint="such as 0 2; default: all"),
)
_PLANNED = re.compile(r"([0-9]{1,9}):([0-9]{0,19}):([0-9]{1,19})")


def group_changes(client: Client, topic: str, group: str) -> Changes:
    reset_offsets = client.admin.subscriptions.reset_offsets

    async def reset(values: Values, dry_run: bool) -> Outcome:
        if not dry_run:
            done = await reset_offsets(topic, group, plan=_parsed_plan(values.get("plan", "")))
            return Outcome(f"The offsets of {group} were reset in {_partitions(done)}", sections=[_table(done)])
        to, shift, options = _target(values.get("to", ""), values.get("value", "").strip())
        partitions = _parsed_partitions(values.get("partitions", ""))
        plan = await reset_offsets(topic, group, to, shift=shift, partitions=partitions or None, dry_run=True)
        if all(one.before == one.after for one in plan):
            return Outcome(f"{group} already has these offsets", sections=[_table(plan)])
        options += [word for one in partitions for word in ("--partition", str(one))]
        names = [short(topic), group]
        words = [*options, "--", *names] if group.startswith("-") else [*names, *options]
        lost = sum(map(skipped, plan))
        return Outcome(
            f"The offsets of {group} would be reset in {_partitions(plan)}",
            "Reset offsets",
            [_table(plan)],
            notes([f"The group would skip {number_of(lost, 'message')}"] if lost else []),
            command("subscriptions", "reset-offsets", *words),
            chosen={"plan": _plan_text(plan)},
        )

    back = (f"Consumer group {group}", subscription_path(topic, group))
    title = f"Reset the offsets of {group} in {short(topic)}"
    return {"reset-offsets": PageChange(title, reset, back, _FIELDS, previews_first=True)}


def _target(kind: str, value: str) -> tuple[Edge | datetime | int | None, int | None, list[str]]:
    """Returns the position or the shift, and the equivalent options. Raises ValueError."""
    kind = kind or "earliest"
    if kind in ("earliest", "latest"):
        if value:
            raise ValueError(f"{kind} needs no value: empty that field, or select a time, an offset or a shift")
        return EARLIEST if kind == "earliest" else LATEST, None, ["--to", kind]
    if kind == "a time":
        if (time := parse_time(value)) is None:
            raise ValueError(f"{value!r} is not a time: use one such as 2026-12-20 13:00")
        return time, None, ["--to", time.isoformat()]
    if kind == "an offset":
        if not re.fullmatch("[0-9]{1,18}", value):
            raise ValueError(f"{value!r} is not an offset: use a whole number such as 88123")
        return int(value), None, ["--offset", value]
    if not re.fullmatch("[+-]?[0-9]{1,18}", value):
        raise ValueError(f"{value!r} is not a shift: use -100 to read 100 messages again, or 100 to skip them")
    return None, int(value), ["--shift", value]


def _parsed_partitions(text: str) -> list[int]:
    words = text.replace(",", " ").split()
    if not all(re.fullmatch("[0-9]{1,9}", one) for one in words):
        raise ValueError("enter the numbers of the partitions, such as 0 2, or nothing for all")
    return sorted(set(map(int, words)))


def _plan_text(plan: Sequence[OffsetChange]) -> str:
    return " ".join(f"{one.partition}:{'' if one.before is None else one.before}:{one.after}" for one in plan)


def _parsed_plan(text: str) -> list[OffsetChange]:
    found = [_PLANNED.fullmatch(word) for word in text.split()]
    if not found or not all(found):
        raise ValueError("the form is incomplete: preview the reset again")
    return [OffsetChange(int(one[1]), int(one[2]) if one[2] else None, int(one[3])) for one in found if one]


def _partitions(changes: Sequence[OffsetChange]) -> str:
    return number_of(sum(one.before != one.after for one in changes), "partition")


def _table(changes: Sequence[OffsetChange]) -> Section:
    rows = [
        (
            Cell(str(one.partition)),
            measured("-") if one.before is None else number(one.before),
            *map(number, (one.after, one.start_offset, one.end_offset)),
            Cell(effect(one)),
        )
        for one in changes
    ]
    return Section("", ("partition", "old offset", "new offset", "start offset", "end offset", "effect"), rows)
