"""`magnetar topics redrive`: publishes dead letters again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CountOption,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, plain

if TYPE_CHECKING:
    from magnetar.client import Client, Redriven


def redrive(
    topic: Annotated[str, typer.Argument(help="A dead letter topic, such as orders.mailer.dead.", show_default=False)],
    to: Annotated[
        str | None, typer.Option("--to", help="Publish the messages to this topic instead, for all its subscriptions.")
    ] = None,
    count: CountOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Republishes dead letters to the subscription in which they failed."""

    async def body(client: Client) -> Redriven:
        return await client.admin.topics.redrive(topic, to=to, count=count, dry_run=dry_run)

    show(run_with_client(server, timeout, body), dry_run, output)


def show(redriven: Redriven, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({**plain(redriven), "dry_run": dry_run})
    elif redriven.messages:
        emit_table(
            ["topic", "subscription", "would get" if dry_run else "gets"],
            [(target.topic, target.subscription or "(all)", target.messages) for target in redriven.targets],
        )
    else:
        note(f"{redriven.topic} has no dead letters left to republish")
