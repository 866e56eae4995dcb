"""`magnetar topics split` and `merge`: split and merge shards while they are in use."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    not_empty,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_table, human_seconds, note, number_of, plain

if TYPE_CHECKING:
    from magnetar.client import Client, CutDescription, CutPart


def split(
    topic: TopicArgument,
    shard: Annotated[int | None, typer.Option(min=1, help="Id of the shard. Default: the busiest shard.")] = None,
    at: Annotated[list[int] | None, typer.Option(help="The first slot of a new shard. Repeatable.")] = None,
    parts: Annotated[int, typer.Option(min=2, help="Number of new shards, each with equal traffic.")] = 2,
    key: Annotated[
        str | None, typer.Option(parser=not_empty, metavar="KEY", help="Give the slot of this key a shard of its own.")
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Splits a shard while it is in use. The messages of each key stay in order."""

    async def body(client: Client) -> CutDescription:
        return await client.admin.topics.split(topic, shard, at=at or (), parts=parts, key=key, dry_run=dry_run)

    done = run_with_client(server, timeout, body if dry_run else _with_interrupt_note(body, "split", topic))
    show(done, "split", dry_run, output)


def merge(
    topic: TopicArgument,
    shard: Annotated[list[int], typer.Option(min=1, help="Id of a shard. Repeat it for each adjacent shard to merge.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Merges adjacent shards while they are in use. The messages of each key stay in order."""

    async def body(client: Client) -> CutDescription:
        return await client.admin.topics.merge(topic, shard, dry_run=dry_run)

    done = run_with_client(server, timeout, body if dry_run else _with_interrupt_note(body, "merge", topic))
    show(done, "merged", dry_run, output)


def _with_interrupt_note(
    body: Callable[[Client], Awaitable[CutDescription]], what: str, topic: str
) -> Callable[[Client], Awaitable[CutDescription]]:
    """Wraps `body` to tell the user that Ctrl-C stops only the command, and not the brokers' split or merge."""

    async def watched(client: Client) -> CutDescription:
        try:
            return await body(client)
        except asyncio.CancelledError:
            note(
                f"interrupting does not cancel the {what}: `magnetar topics describe {topic}` shows whether it "
                "completed"
            )
            raise

    return watched


def show(done: CutDescription, verb: str, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({**plain(done), "dry_run": dry_run})
        return
    emit_table(["shard", "slots", "traffic"], [_row(child) for child in done.children])
    one = len(done.parents) == 1
    parents = f"shard{'' if one else 's'} {' + '.join(str(parent.shard) for parent in done.parents)}"
    is_or_would_be = "would be" if dry_run else "is" if one else "are"
    paused = "" if dry_run else f"; publishing paused for {_short(done.paused_s)}"
    note(f"{done.topic}: {parents} {is_or_would_be} {verb} into {number_of(len(done.children), 'shard')}{paused}")
    for notice in done.notices:
        note(notice)


def _row(part: CutPart) -> tuple[object, ...]:
    share = None if part.share is None else f"{part.share:.0%}"
    return ("new" if part.shard is None else str(part.shard), f"{part.slots[0]}-{part.slots[1]}", share)


def _short(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else human_seconds(seconds)
