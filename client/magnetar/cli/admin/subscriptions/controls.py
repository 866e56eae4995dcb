"""`magnetar subscriptions pause`, `resume` and `limit`: stop or limit the deliveries to all consumers."""

from enum import StrEnum
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    SubscriptionArgument,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, plain, printable
from magnetar.cli.framework.quantities import parse_period
from magnetar.text.controls import limit_rows, pause_end

if TYPE_CHECKING:
    from magnetar.client import Client, SubscriptionControls, SubscriptionDescription


class Limit(StrEnum):
    rate = "rate"
    concurrency = "concurrency"
    fair = "fair"
    per_key = "per-key"


def pause(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    duration: Annotated[
        float | None,
        typer.Option(
            "--for", parser=parse_period, metavar="PERIOD", help="Resume after this time, such as 10m. Default: never."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops the deliveries to all consumers of a subscription. Running handlers finish, and publishing continues."""

    async def body(client: Client) -> SubscriptionControls:
        return await client.admin.subscriptions.pause(topic, subscription, duration=duration, dry_run=dry_run)

    controls = run_with_client(server, timeout, body)
    if output is Output.json:
        found = {"subscription": subscription, "paused": plain(controls.paused), "notices": controls.notices}
        emit_json({"topic": topic, **found, "dry_run": dry_run})
        return
    assert controls.paused is not None
    verb = "would be" if dry_run else "is"
    note(f"subscription {subscription} of {topic} {verb} paused {pause_end(controls.paused)}")
    for notice in controls.notices:
        note(f"warning: {printable(notice)}")
    if not dry_run:
        note(f"to resume it: {_resume_command(topic, subscription)}")


def resume(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Ends the pause of a subscription. Its limits stay."""

    async def body(client: Client) -> bool:
        return await client.admin.subscriptions.resume(topic, subscription, dry_run=dry_run)

    was_paused = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "subscription": subscription, "was_paused": was_paused, "dry_run": dry_run})
    elif was_paused:
        note(f"subscription {subscription} of {topic} {'would be' if dry_run else 'is'} resumed")
    else:
        note(f"subscription {subscription} of {topic} is not paused")


def limit(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    rate: Annotated[
        str | None, typer.Option("--rate", metavar="RATE", help="Maximum rate of deliveries, such as 20/s or 1/min.")
    ] = None,
    concurrency: Annotated[
        int | None, typer.Option(help="Maximum number of a queue's messages that are delivered and not finished.")
    ] = None,
    fair: Annotated[
        bool, typer.Option("--fair", help="Serve a queue's keys in rotation, so that a busy key delays no other.")
    ] = False,
    per_key: Annotated[
        int | None,
        typer.Option(help="Maximum number of one key's messages that are delivered and not finished. Implies --fair."),
    ] = None,
    unset: Annotated[list[Limit] | None, typer.Option(help="Remove this limit. Repeatable.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or changes the limits that hold for all consumers of a subscription together."""

    async def body(client: Client) -> tuple[SubscriptionControls, SubscriptionDescription | None]:
        subscriptions, removed = client.admin.subscriptions, [one.name for one in unset or ()]
        controls = await subscriptions.limit(
            topic,
            subscription,
            rate=rate,
            concurrency=concurrency,
            fair=fair or None,
            per_key=per_key,
            unset=removed,
            dry_run=dry_run,
        )
        shows_division = output is Output.table and len(controls.places) > 1
        return controls, await _description(client, topic, subscription) if shows_division else None

    controls, description = run_with_client(server, timeout, body)
    if output is Output.json:
        places = [{"shard": shard, "places": count} for shard, count in controls.places.items()]
        emit_json({"topic": topic, **plain(controls), "places": places, "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    emit_table(["limit", "value"], limit_rows(controls))
    if len(controls.places) > 1:
        print()
        _show_division(controls, description)
    for notice in controls.notices:
        note(printable(notice))
    if controls.paused:
        note(f"the subscription is paused {pause_end(controls.paused)}: {_resume_command(topic, subscription)}")


async def _description(client: Client, topic: str, subscription: str) -> SubscriptionDescription | None:
    """Returns None if the request fails, because the command has already changed the limits."""
    from magnetar.client import MagnetarError

    try:
        return await client.admin.subscriptions.describe(topic, subscription)
    except MagnetarError:
        return None


def _show_division(controls: SubscriptionControls, description: SubscriptionDescription | None) -> None:
    """Prints each shard's places, and how many of them its backlog is too small to fill."""
    backlogs = {one.shard: one.backlog_messages for one in description.shards} if description else {}
    rows = [
        (str(shard), places, backlogs.get(shard), max(0, places - backlogs[shard]) if shard in backlogs else None)
        for shard, places in controls.places.items()
    ]
    emit_table(["shard", "places", "backlog", "unused places"], rows)


def _resume_command(topic: str, subscription: str) -> str:
    return f"`magnetar subscriptions resume {quote(topic)} {quote(subscription)}`"
