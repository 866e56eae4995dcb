"""`magnetar topics restore`, `topics undoable`, `topics cancel-restore` and `cluster undo-window`."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_UNHEALTHY,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    ending_with,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_facts, emit_json, human_seconds, note, plain
from magnetar.cli.framework.position import parse_time
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.framework.quantities import parse_period
from magnetar.text.undo import change_options, change_text, policy_advice, reach_text, undo_command

if TYPE_CHECKING:
    from magnetar.client import Client, RestoredTopic


PROGRESS_STEPS = 10
"""The number of progress lines if stderr is not a terminal."""


def restore(
    topic: TopicArgument,
    at: Annotated[str, typer.Option("--at", metavar="TIME", help="The ISO 8601 time to return to.")],
    as_topic: Annotated[
        str | None, typer.Option("--as", metavar="TOPIC", help="The name of the new topic, if the old name is in use.")
    ] = None,
    subscription: Annotated[
        str | None, typer.Option(metavar="NAME", help="Restore only this subscription, in place if possible.")
    ] = None,
    only: Annotated[
        str | None, typer.Option(metavar="LIST", help="Limit --subscription to shards or messages: 7,8:20,9:5-12.")
    ] = None,
    former_filter: Annotated[
        bool, typer.Option("--former-filter", help="Undo only the filter changes of --subscription.")
    ] = False,
    last_positions: Annotated[
        bool, typer.Option("--last-positions", help="Keep what was acknowledged from the time to the deletion or seek.")
    ] = False,
    merge: Annotated[
        bool, typer.Option("--merge", help="If clients have created the topic again, append its messages to the old.")
    ] = False,
    hide_from_patterns: Annotated[
        bool, typer.Option("--hide-from-patterns", help="Let consumers find the new topic only by its name.")
    ] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Restore what is left if some data is gone.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a topic with the subscriptions of an earlier time, and all messages held then or received since.

    Run it again to continue after an interruption. A dry run exits with 10 if some data is gone.
    """
    time = parse_time(at, is_past=True)
    with _progress() as show:

        async def body(client: Client) -> RestoredTopic:
            return await client.admin.topics.restore(
                topic,
                time,
                as_topic=as_topic,
                accept_loss=accept_loss,
                dry_run=dry_run,
                on_progress=None if dry_run else show,
                subscription=subscription,
                hide_from_patterns=hide_from_patterns,
                on_wait=note,
                only=only,
                former_filter=former_filter,
                last_positions=last_positions,
                merge=merge,
            )

        found = run_with_client(server, timeout, body)
    with ending_with(EXIT_UNHEALTHY if dry_run and found.problems and not accept_loss else 0):
        if output is Output.json:
            emit_json({**plain(found), "dry_run": dry_run})
        else:
            _show(found, subscription, dry_run=dry_run)


def _show(found: RestoredTopic, subscription: str | None, *, dry_run: bool) -> None:
    emit_facts(list(_facts(found, dry_run=dry_run)))
    if dry_run:
        what = "subscription" if subscription else "topic"
        note(f"{'a part of the' if found.problems else 'the'} {what} can be restored; nothing was changed")
    elif found.in_place:
        note(f"subscription {subscription} has its backlog in {found.topic}; nothing was copied")
    elif subscription:
        note(f"delete the copy with `magnetar topics delete {found.topic}` when it has been consumed")
    if found.reset_settings:
        note(policy_advice(found.topic, found.reset_settings))


def _facts(found: RestoredTopic, *, dry_run: bool) -> Iterator[tuple[str, object]]:
    yield "topic", found.topic
    yield "messages", found.messages
    yield "size", "nothing to copy" if found.in_place else Size(found.size_bytes)
    if dry_run and found.needed_disk_bytes:
        free = "" if found.free_disk_bytes is None else f", and {Size(found.free_disk_bytes)} is available"
        yield "disk space", f"{Size(found.needed_disk_bytes)} is needed{free}"
    yield "subscriptions", ", ".join(found.subscriptions) or "none"
    if found.groups:
        yield "Kafka groups", ", ".join(found.groups)
    counts = {
        "merged": found.merged_messages,
        "repeated": found.repeated_messages,
        "scheduled": found.scheduled_messages,
        "unsettled": found.unsettled_messages,
        "lost": found.lost_messages,
    }
    yield from ((f"{kind} messages", count) for kind, count in counts.items() if count)
    yield from (("problem", problem) for problem in found.problems)
    yield from (("notice", notice) for notice in found.notices)


def undoable(
    topic: Annotated[str | None, typer.Argument(help="List only the changes of this topic.")] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists the deletions, seeks, skips and filter changes that can be undone, with the commands that undo them."""
    changes = run_with_client(server, timeout, lambda client: client.admin.topics.undoable(topic))
    commands = [undo_command(one.topic, change_options(one)) for one in changes]
    if output is Output.json:
        emit_json([{**plain(one), "command": words} for one, words in zip(changes, commands, strict=True)])
        return
    if not changes:
        note("no change can be undone: `magnetar cluster undo-window` shows how far back undo reaches")
    for one, words in zip(changes, commands, strict=True):
        gone = "" if one.is_within_reach else ", although some data may be gone"
        print(f"{one.time:%Y-%m-%d %H:%M:%S} UTC  {one.topic}: {change_text(one)}")
        print(f"  undo it by {one.until:%Y-%m-%d %H:%M:%S} UTC{gone}: {words}")


def cancel_restore(
    topic: TopicArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops the unfinished restore of a new topic, and deletes what it has copied."""
    run_with_client(server, timeout, lambda client: client.admin.topics.cancel_restore(topic, dry_run=dry_run))
    if output is Output.json:
        emit_json({"topic": topic, "dry_run": dry_run})
    else:
        note(f"the restore of {topic} {'would be' if dry_run else 'is'} cancelled")


@contextmanager
def _progress() -> Iterator[Callable[[int, int], None]]:
    if sys.stderr.isatty():
        from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn

        columns = TextColumn("restoring"), BarColumn(), DownloadColumn(), TimeRemainingColumn()
        with progress_bar(columns, None, is_transient=True) as update:
            yield lambda done, total: update(completed=done, total=total or None)
        return
    shown = 0

    def show(done: int, total: int) -> None:
        nonlocal shown
        if done < total and (step := PROGRESS_STEPS * done // total) > shown:
            shown = step
            note(f"{100 * done // total} % of {Size(total)} restored")

    yield show


def undo_window(
    period: Annotated[
        float | None,
        typer.Option(
            parser=parse_period, metavar="PERIOD", help="How long bookies keep deleted data. 0 turns undo off."
        ),
    ] = None,
    disk_share: Annotated[
        float | None,
        typer.Option(metavar="FRACTION", help="The part of each disk that deleted data may fill, such as 0.1."),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows how far back `topics restore` reaches, or changes how much deleted data the bookies keep for it."""
    found = run_with_client(
        server,
        timeout,
        lambda client: client.admin.cluster.undo_window(period=period, disk_share=disk_share, dry_run=dry_run),
    )
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    share = f"{100 * found.disk_share:g} %"
    emit_facts([("period", human_seconds(found.period_s)), ("disk share", share), ("undo", reach_text(found))])
