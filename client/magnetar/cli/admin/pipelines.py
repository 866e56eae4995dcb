"""`magnetar pipelines`: manages the state that pipelines have stored in the cluster."""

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
    add_list,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_json, note
from magnetar.cli.framework.position import parse_position
from magnetar.text.undo import DELETION_SCOPE, undo_command, undo_options

if TYPE_CHECKING:
    from magnetar.client import Client
    from magnetar.pipelines._tools.admin import PipelineSummary

app = typer.Typer(no_args_is_help=True)

_REPEATS = "its topics, and its tables without a key, get the results of the rows that it reads again a second time"

PipelineArgument = Annotated[str, typer.Argument(help="Name of the pipeline.")]


async def _found(client: Client) -> list[PipelineSummary]:
    from magnetar.pipelines._tools.admin import list_pipelines

    return await list_pipelines(client)


add_list(
    app,
    "Lists pipelines with the hosts on which they run and the number of rows that they have yet to process.",
    _found,
    ["pipeline", "state", "host", "reads", "rows waiting", "results pending", "dead letters", "rows missing",
     "size of state", "windows closed up to", "waiting for"],
    lambda one: (
        one.pipeline, one.state, one.host or "", ", ".join(one.topics), one.lag_messages, one.pending_results,
        one.dead_letters, one.missing_rows, Size(one.state_bytes), one.event_time or "", ", ".join(one.waiting_for),
    ),
)  # fmt: skip


@app.command()
def reset(
    pipeline: PipelineArgument,
    start: Annotated[str, typer.Option("--from", "-o", help="earliest, latest or an ISO 8601 publish time.")],
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Discard state although the rows from which it was computed are gone.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Clears the state of a stopped pipeline, so that it reads its topics and publishes its results again."""
    position = parse_position(start, message_ids=False)

    async def body(client: Client) -> None:
        from magnetar.pipelines._tools.admin import reset_pipeline

        await reset_pipeline(client, pipeline, position, accept_loss=accept_loss, dry_run=dry_run)

    run_with_client(server, timeout, body)
    _show(pipeline, f"{pipeline} will read from {start} when it is next started", dry_run, output)
    if start != "latest":
        note(f"{_REPEATS}: first empty the tables that it appends to")


@app.command()
def delete(
    pipeline: PipelineArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Deletes the state and the subscriptions of a stopped pipeline. Its output topics are kept."""

    async def body(client: Client) -> list[str]:
        from magnetar.pipelines._tools.admin import check_stopped, delete_pipeline

        await check_stopped(client, pipeline)
        if dry_run:
            return []
        commands = await _undo_commands(client, pipeline)
        await delete_pipeline(client, pipeline)
        return commands

    commands = run_with_client(server, timeout, body)
    _show(pipeline, f"{pipeline} is deleted", dry_run, output)
    note(f"without its state, the pipeline starts over, and {_REPEATS}")
    for number, command in enumerate(commands):
        note(f"{'and' if number else 'to undo this, before the pipeline starts again'}, run: {command}")


async def _undo_commands(client: Client, pipeline: str) -> list[str]:
    """Returns the commands that restore the state and the subscriptions, or none if the state is not kept."""
    from magnetar.client._tooling.admin import undo_point_if_known
    from magnetar.pipelines._state.changelog import state_topic
    from magnetar.pipelines._tools.admin import subscriptions_of

    topics, state = client.admin.topics, state_topic(pipeline)
    if (point := await undo_point_if_known(topics, state)) is None:
        return []
    commands = [undo_command(*undo_options(state, "", point, {}, is_deleted=True))]
    for topic, subscription in await subscriptions_of(client, pipeline):
        if (point := await undo_point_if_known(topics, topic)) is not None:
            commands.append(undo_command(*undo_options(topic, subscription, point, DELETION_SCOPE, is_deleted=False)))
    return commands


def _show(pipeline: str, text: str, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({"pipeline": pipeline, "dry_run": dry_run})
    else:
        note(f"dry run, nothing was changed: {pipeline} is stopped, as this command requires" if dry_run else text)
