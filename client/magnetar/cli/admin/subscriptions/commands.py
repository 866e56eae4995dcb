"""`magnetar subscriptions`: durable positions in topics."""

import base64
import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, cast

import typer

from magnetar.cli.admin.subscriptions import backlog, controls
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    SubscriptionArgument,
    SubscriptionKind,
    TimeoutOption,
    TopicArgument,
    WhereOption,
    run_with_client,
)
from magnetar.cli.framework.output import Counted, Size, emit_facts, emit_json, emit_table, human_seconds, note, plain
from magnetar.cli.framework.position import parse_position, parse_start, parse_where
from magnetar.cli.framework.undo_hint import UndoHint
from magnetar.text.backlog_by_key import has_keys, key_text, partial_count
from magnetar.text.controls import control_facts, control_summary
from magnetar.text.format import at_least
from magnetar.text.offset_changes import effect
from magnetar.text.undo import DELETION_SCOPE, FILTER_SCOPE, seek_scope
from magnetar.wire.filters import filter_of, filter_text

if TYPE_CHECKING:
    from datetime import datetime

    from magnetar.client import (
        Client,
        CursorDescription,
        Edge,
        OffsetChange,
        SubscriptionDeletion,
        SubscriptionDescription,
        SubscriptionMatches,
    )

app = typer.Typer(no_args_is_help=True)
app.command()(backlog.peek)
app.command()(backlog.locate)
app.command()(backlog.skip)
app.command()(controls.pause)
app.command()(controls.resume)
app.command()(controls.limit)


@app.command()
def create(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    type: Annotated[SubscriptionKind | None, typer.Option(help="Default: the type of the first consumer.")] = None,
    start: Annotated[
        str, typer.Option("--from", "-o", help="unfinished, earliest, latest or an ISO 8601 time.")
    ] = "unfinished",
    where: WhereOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a subscription, so that the topic retains messages for consumers that have not started yet."""
    position, conditions = parse_start(start), parse_where(where)

    async def body(client: Client) -> None:
        from magnetar.client._tooling.values import checked_name

        if not dry_run:
            await client.admin.subscriptions.create(
                topic, subscription, type=type.value if type else None, start=position, where=dict(conditions)
            )
        elif checked_name("subscription", subscription) in (await client.admin.topics.describe(topic)).subscriptions:
            raise CommandFailed(f"subscription {subscription} of {topic} already exists")

    run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "subscription": subscription, "type": type, "dry_run": dry_run})
    else:
        note(f"subscription {subscription} of {topic} {'would be' if dry_run else 'is'} created")


@app.command("list")
def list_(
    topic: TopicArgument,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists the subscriptions and Kafka consumer groups of a topic with their backlogs."""
    listed = run_with_client(server, timeout, lambda client: client.admin.subscriptions.list(topic))
    if output is Output.json:
        emit_json(plain(listed))
        return
    has_controls = any(map(control_summary, listed))
    emit_table(
        ["subscription", "type", "backlog", "consumers", *(["pause and limits"] if has_controls else [])],
        [
            (
                one.subscription, one.type,
                Counted(one.backlog_messages, is_complete=not one.uncounted_shards, unknown="not counted"),
                Counted(one.consumers, is_complete=not one.uncounted_shards),
                *([control_summary(one)] if has_controls else []),
            )
            for one in listed
        ],
    )  # fmt: skip


@app.command()
def describe(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows a subscription's backlog, cursors, consumers and largest keys, and the reason if messages are waiting."""

    async def body(client: Client) -> SubscriptionDescription:
        return await client.admin.subscriptions.describe(topic, subscription, by_key=True)

    description = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(_as_json(description))
    else:
        _show(description)


def _as_json(description: SubscriptionDescription) -> object:
    """Writes a binary key as `magnetar read` does."""
    found = plain(description)
    for slot in found["by_key"]["slots"] if description.by_key else ():
        if isinstance(slot["key"], bytes):
            slot |= {"key": None, "key_base64": base64.b64encode(slot["key"]).decode()}
    return found


def _show(description: SubscriptionDescription) -> None:
    backlog = f"{description.backlog_messages:,} messages, {Size(description.backlog_bytes)}"
    emit_facts(
        [
            ("subscription", description.subscription),
            ("type", "queue, key-ordered" if description.key_ordered else description.type),
            *([("filter", json.dumps(description.where, ensure_ascii=False))] if description.where else []),
            *control_facts(description),
            ("backlog", at_least(backlog, is_complete=not description.uncounted_shards, unknown="not counted")),
            ("oldest", human_seconds(description.oldest_age_s) if description.backlog_messages else None),
        ]
    )
    print()
    is_stream = description.type == "stream"
    active = {one.shard: one.consumer for one in description.consumers if one.active}
    # Only for queues do brokers count the messages that each consumer holds.
    emit_table(
        ["shard", "floor", "acked above", "end", "backlog", "bytes",
         "consumer" if is_stream else "delivered, not acked"],
        [
            (
                str(cursor.shard), cursor.floor, cursor.acked_above_floor, cursor.end_offset, cursor.backlog_messages,
                Size(cursor.backlog_bytes), active.get(cursor.shard) if is_stream else cursor.unacked_messages,
            )
            for cursor in description.shards
        ],
    )  # fmt: skip
    if description.consumers:
        print()
        emit_table(
            ["consumer", "shard", "active", "not acked", "credit", "credit bytes", "client"],
            [
                (
                    one.consumer, str(one.shard), one.active, None if is_stream else one.unacked_messages,
                    one.credit_messages, Size(one.credit_bytes), one.client,
                )
                for one in description.consumers
            ],
        )  # fmt: skip
    _show_keys(description)
    if description.waiting_for:
        print()
    for reason in description.waiting_for:
        print(f"waiting for: {reason}")


def _show_keys(description: SubscriptionDescription) -> None:
    if (found := description.by_key) is None:
        return
    if has_keys(found):
        print()
        rows = [
            (key_text(one), Counted(one.messages, is_complete=found.is_complete), str(one.slot)) for one in found.slots
        ]
        emit_table(["key", "backlog", "slot"], rows)
    if (has_keys(found) or not found.slots) and (partial := partial_count(found, description.backlog_messages)):
        print(partial)


@app.command()
def seek(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    to: Annotated[str, typer.Option(help="earliest, latest, a message id, or an ISO 8601 publish time.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Moves a subscription to a position in every shard. A message id moves it only in that message's shard."""
    position = parse_position(to, message_ids=True)

    undo = UndoHint(topic, dry_run, subscription)

    async def body(client: Client) -> Sequence[CursorDescription]:
        await undo.prepare(client)
        return await client.admin.subscriptions.seek(topic, subscription, position, dry_run=dry_run)

    cursors = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "subscription": subscription, "shards": plain(cursors), "dry_run": dry_run})
    else:
        for cursor in cursors:
            verb = "would move to" if dry_run else "is at"
            note(f"shard {cursor.shard} {verb} offset {cursor.floor:,} of {cursor.end_offset:,}")
    undo.show(scope=seek_scope(topic, position))


@app.command("reset-offsets")
def reset_offsets(
    topic: TopicArgument,
    group: Annotated[str, typer.Argument(help="The id of a Kafka consumer group.")],
    to: Annotated[str | None, typer.Option(help="earliest, latest or an ISO 8601 time.")] = None,
    offset: Annotated[int | None, typer.Option(min=0, help="Move to this offset.")] = None,
    shift: Annotated[int | None, typer.Option(help="Move by this many offsets, backwards if negative.")] = None,
    partition: Annotated[list[int] | None, typer.Option(min=0, help="Change only this partition. Repeatable.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Changes the offsets of a Kafka consumer group in a topic. The group must have no members."""
    if [to, offset, shift].count(None) != 2:
        raise typer.BadParameter("give exactly one of --to, --offset and --shift")
    target = offset if to is None else cast("Edge | datetime", parse_position(to, message_ids=False))

    async def body(client: Client) -> Sequence[OffsetChange]:
        return await client.admin.subscriptions.reset_offsets(
            topic, group, target, shift=shift, partitions=partition or None, dry_run=dry_run
        )

    changes = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "group": group, "partitions": plain(changes), "dry_run": dry_run})
    else:
        rows = [(str(one.partition), one.before, one.after, one.end_offset, effect(one)) for one in changes]
        emit_table(["partition", "old offset", "new offset", "end", "effect"], rows)
        note("nothing was changed" if dry_run else "the offsets are reset")


@app.command("set-filter")
def set_filter(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    where: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="A condition of the new filter. Repeat a name to accept more values."),
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove the filter, so that all messages match.")] = False,
    allow_drop: Annotated[
        bool, typer.Option("--allow-drop", help="Confirm a filter that drops messages which the present one matches.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Replaces the filter of a subscription, and keeps its position."""
    if bool(where) == remove:
        raise typer.BadParameter("give either --where or --remove")
    after = dict(parse_where(where)) or None

    undo = UndoHint(topic, dry_run or not allow_drop, subscription)

    async def body(client: Client) -> Mapping[str, tuple[str, ...]] | None:
        await undo.prepare(client)
        subscriptions = client.admin.subscriptions
        return await subscriptions.set_filter(topic, subscription, after, allow_drop=allow_drop, dry_run=dry_run)

    before = run_with_client(server, timeout, body)
    if output is Output.json:
        found = {"before": before and dict(before), "after": after}
        emit_json({"topic": topic, "subscription": subscription, **found, "dry_run": dry_run})
    elif filter_of(before) == filter_of(after):
        note(f"subscription {subscription} of {topic} already has this filter")
    else:
        old, new = (filter_text(filter_of(one)) for one in (before, after))
        verb = "would change" if dry_run else "has changed"
        note(f"the filter of subscription {subscription} of {topic} {verb} from {old} to {new}")
    if filter_of(before) != filter_of(after):
        undo.show(scope=FILTER_SCOPE)


@app.command()
def delete(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Deletes a subscription. Other subscriptions of the topic keep their messages."""
    from magnetar.client.errors import MagnetarError

    undo = UndoHint(topic, dry_run, subscription)

    async def body(client: Client) -> tuple[SubscriptionDeletion, bool]:
        await undo.prepare(client)
        deleted = await client.admin.subscriptions.delete(topic, subscription, dry_run=dry_run)
        try:
            others = [one for one in await client.admin.subscriptions.list(topic) if one.subscription != subscription]
        except MagnetarError:
            return deleted, False  # The deletion succeeded, although the cluster is not responding now.
        return deleted, all(one.type == "kafka" for one in others)  # Kafka consumer groups do not retain messages.

    deleted, was_last = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, **plain(deleted), "dry_run": dry_run})
    else:
        verb = "would be" if dry_run else "is"
        note(
            f"subscription {subscription} of {topic} {verb} deleted; its backlog: {deleted.backlog_messages:,} messages"
        )
        if was_last and deleted.backlog_messages:
            note(
                f"{topic} has no other subscription: its messages stay for the retention time, 7 days by default; "
                f"`magnetar topics delete {topic}` deletes them at once"
            )
    undo.show(scope=DELETION_SCOPE)


@app.command()
def search(
    text: Annotated[str, typer.Argument(help="Text that the subscription name or the topic name contains.")] = "",
    count: Annotated[
        int, typer.Option("--count", "-n", "-c", min=1, max=1000, help="Maximum number of matches.")
    ] = 100,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Finds subscriptions and Kafka consumer groups in all topics."""

    async def body(client: Client) -> SubscriptionMatches:
        return await client.admin.subscriptions.search(text, count=count)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    for broker in found.silent:
        note(f"broker {broker} did not report, so the Kafka consumer groups that it coordinates are missing")
    if found.total > len(found.matches):
        note(f"showing {len(found.matches):,} of {found.total:,} matches: narrow the search, or raise --count")
    rows = [(one.subscription, one.topic, "kafka" if one.kafka else "native") for one in found.matches]
    emit_table(["subscription", "topic", "protocol"], rows)
