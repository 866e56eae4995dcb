"""`magnetar topics compact`: compacts a topic immediately."""

from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    fail,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, note, plain
from magnetar.cli.framework.quantities import human_size
from magnetar.cli.framework.undo_hint import UndoHint

if TYPE_CHECKING:
    from magnetar.client import Client, CompactionProgress


def compact(
    topic: TopicArgument,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the messages are compacted.")] = False,
    requested: Annotated[
        bool, typer.Option("--requested", help="Apply cleanup.policy=compact that was set under an earlier release.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm --requested.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Also compact the active segment of a Quix Streams changelog.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Compacts the current messages of a compacted topic now."""
    if requested and not (yes or dry_run):
        fail("--requested deletes all but the last message of each key: confirm it with --yes", EXIT_USAGE)
    undo = UndoHint(topic, dry_run)

    async def body(client: Client) -> CompactionProgress:
        await undo.prepare(client)
        return await client.admin.topics.compact(topic, wait=wait, requested=requested, dry_run=dry_run, force=force)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
    elif found.done:
        print(f"{found.topic} is compacted" + (f", but {found.problem}" if found.problem else ""))
    else:
        print(f"{'would compact' if dry_run else 'compacting'} {human_size(found.dirty_bytes)} of {found.topic}")
        if found.problem:
            note(f"magnetar: {found.problem}")
    undo.show()
