"""Console actions that pause a subscription, resume it, and change its limits."""

from functools import partial

from magnetar.client import Client, SubscriptionControls
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes, whole_number
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, command, number, short, subscription_path
from magnetar.text.controls import limit_rows, pause_end
from magnetar.text.quantities import parse_period

_PAUSE = [FormField("for", "duration", hint="such as 10m, or nothing to pause until you resume")]
_LIMITS = [
    FormField("rate", "rate", hint="such as 20/s or 1/min"),
    FormField("concurrency", "concurrency", kind="number", hint="messages that a queue's consumers hold at a time"),
    FormField("fair", "serve keys in rotation", kind="select", choices=("", "yes")),
    FormField("per-key", "per key", kind="number", hint="messages of one key that the consumers hold at a time"),
    FormField("unset", "remove a limit", kind="select", choices=("", "rate", "concurrency", "fair", "per-key")),
]


def control_changes(client: Client, topic: str, name: str) -> Changes:
    back = (f"Subscription {name}", subscription_path(topic, name))
    return {
        "pause": PageChange(f"Pause {name}", partial(_pause, client, topic, name), back, _PAUSE),
        "resume": PageChange(f"Resume {name}", partial(_resume, client, topic, name), back),
        "limit": PageChange(
            f"Limits of {name}", partial(_limit, client, topic, name), back, _LIMITS, previews_first=True
        ),
    }


async def _pause(client: Client, topic: str, name: str, values: Values, dry_run: bool) -> Outcome:
    period = values.get("for", "").strip()
    duration = parse_period(period) if period else None
    controls = await client.admin.subscriptions.pause(topic, name, duration=duration, dry_run=dry_run)
    assert controls.paused is not None
    return Outcome(
        f"{name} {'would be' if dry_run else 'is'} paused {pause_end(controls.paused)}",
        "Pause despite the warning" if controls.notices else "Pause subscription",
        remarks=notes(controls.notices),
        command=command("subscriptions", "pause", short(topic), name, *(("--for", period) if period else ())),
    )


async def _resume(client: Client, topic: str, name: str, _values: Values, dry_run: bool) -> Outcome:
    if not await client.admin.subscriptions.resume(topic, name, dry_run=dry_run):
        return Outcome(f"{name} is not paused")
    command_line = command("subscriptions", "resume", short(topic), name)
    return Outcome(f"{name} {'would be' if dry_run else 'was'} resumed", "Resume subscription", command=command_line)


async def _limit(client: Client, topic: str, name: str, values: Values, dry_run: bool) -> Outcome:
    given = {field.name: text for field in _LIMITS if (text := values.get(field.name, "").strip())}
    controls = await client.admin.subscriptions.limit(
        topic,
        name,
        rate=given.get("rate"),
        concurrency=whole_number(values, "concurrency"),
        fair="fair" in given or None,
        per_key=whole_number(values, "per-key"),
        unset=[given["unset"].replace("-", "_")] if "unset" in given else (),
        dry_run=dry_run,
    )
    options = [word for key, text in given.items() for word in (("--fair",) if key == "fair" else (f"--{key}", text))]
    text = "These would be the new limits" if dry_run else "The limits were changed"
    return Outcome(
        text if given else "These are the current limits",
        "Save limits" if given else "",
        _sections(controls),
        notes(controls.notices),
        command("subscriptions", "limit", short(topic), name, *options),
    )


def _sections(controls: SubscriptionControls) -> list[Section]:
    rows = [(Cell(name), Cell(value)) for name, value in limit_rows(controls)]
    places = [(Cell(str(shard)), number(count)) for shard, count in controls.places.items()]
    division = [Section("Division among the shards", ("shard", "places"), places)] if len(places) > 1 else []
    return [Section("", ("limit", "value"), rows), *division]
