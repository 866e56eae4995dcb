"""`magnetar topics redrive`: publishes dead letters again."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
from magnetar.cli.framework.progress import progress_bar

if TYPE_CHECKING:
    from magnetar.client import Client, Redriven


def redrive(
    topic: Annotated[str, typer.Argument(help="A dead letter topic, such as orders.mailer.dead.", show_default=False)],
    to: Annotated[
        str | None, typer.Option("--to", help="Publish the messages to this topic instead, for all its subscriptions.")
    ] = None,
    count: CountOption = None,
    reason: Annotated[
        str | None, typer.Option("--reason", help="Republish only the dead letters whose reason contains this text.")
    ] = None,
    ids: Annotated[
        list[str] | None,
        typer.Option("--id", help="Republish only the dead letter with this id, such as 7:42. Can be repeated."),
    ] = None,
    rate: Annotated[
        str | None, typer.Option("--rate", help="Republish at most at this rate, such as 20/s or 5/min.")
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Republishes dead letters to the subscription in which they failed."""

    async def body(client: Client) -> Redriven:
        with _counter("counted" if dry_run else "republished") as progress:
            return await client.admin.topics.redrive(
                topic, to=to, count=count, reason=reason, ids=ids or None, rate=rate, dry_run=dry_run, progress=progress
            )

    show(run_with_client(server, timeout, body), dry_run, output, has_reason=reason is not None)


@contextmanager
def _counter(done: str) -> Iterator[Callable[[int], None] | None]:
    """Yields a function that shows the number of dead letters so far, or None if stderr is not a terminal."""
    if not sys.stderr.isatty():
        yield None
        return
    from rich.progress import SpinnerColumn, TextColumn

    columns = (SpinnerColumn(), TextColumn("{task.completed:,} dead letters " + done))
    with progress_bar(columns, None, is_transient=True) as update:
        yield lambda messages: update(completed=messages)


def show(redriven: Redriven, dry_run: bool, output: Output, *, has_reason: bool = False) -> None:
    if output is Output.json:
        emit_json({**plain(redriven), "dry_run": dry_run})
    elif redriven.messages:
        emit_table(
            ["topic", "subscription", "would get" if dry_run else "gets"],
            [(target.topic, target.subscription or "(all)", target.messages) for target in redriven.targets],
        )
    elif has_reason:
        note(f"no waiting dead letter of {redriven.topic} has this text in its reason")
    else:
        note(f"{redriven.topic} has no dead letters left to republish")
