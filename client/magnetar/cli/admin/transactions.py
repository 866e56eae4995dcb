"""`magnetar transactions`: lists, describes and aborts transactions."""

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
    fail,
    run_with_client,
    show_list,
)
from magnetar.cli.framework.output import emit_facts, emit_json, emit_table, plain

if TYPE_CHECKING:
    from magnetar.client import TransactionDescription

app = typer.Typer(no_args_is_help=True)

IdArgument = Annotated[str, typer.Argument(metavar="ID", help="The id, or a Kafka producer's transactional.id.")]


@app.command("list")
def list_(
    topic: Annotated[str | None, typer.Option(help="List only the transactions that hold back this topic.")] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists the transactions that are open or not yet settled in all their shards, oldest first."""
    show_list(
        lambda client: client.admin.transactions.list(topic),
        ["id", "name", "principal", "state", "age", "timeout", "unsettled shards"],
        lambda one: (
            one.id,
            one.name,
            one.principal,
            one.state,
            f"{one.age_s:.0f} s",
            f"{one.timeout_s:g} s",
            len(one.unsettled),
        ),
        output,
        server,
        timeout,
    )


@app.command()
def describe(
    transaction: IdArgument,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the latest transaction of an id, and the shards that wait for it."""
    _show(run_with_client(server, timeout, lambda client: client.admin.transactions.describe(transaction)), output)


@app.command()
def abort(
    transaction: IdArgument,
    release: Annotated[
        bool, typer.Option("--release", help="Also delete the id, so that another principal can use its name.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm that the transaction's messages are discarded.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Aborts an open transaction, so that consumers continue without waiting for its timeout."""
    if dry_run:
        describe(transaction, output, server, timeout)
        return
    if not yes:
        fail("aborting discards the transaction's messages, and its client's commit fails: pass --yes", EXIT_USAGE)
    aborted = run_with_client(
        server, timeout, lambda client: client.admin.transactions.abort(transaction, release=release)
    )
    _show(aborted, output)


def _show(one: TransactionDescription, output: Output) -> None:
    if output is Output.json:
        emit_json(plain(one))
        return
    emit_facts(
        [
            ("id", one.id),
            *([("transactional.id", one.name)] if one.name else []),
            ("number", one.number),
            ("principal", one.principal),
            ("state", f"{one.state} ({one.abort_cause})" if one.abort_cause else one.state),
            ("age", f"{one.age_s:.0f} s"),
            ("timeout", f"{one.timeout_s:g} s"),
        ]
    )
    if one.unsettled:
        emit_table(
            ["topic", "shard"], [(shard.topic, shard.shard) for shard in one.unsettled], title="unsettled shards"
        )
