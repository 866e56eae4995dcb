"""`magnetar mirror`: mirrors PostgreSQL tables into topics."""

import asyncio
import signal
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    fail_for,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, number_of, printable
from magnetar.runtime.extras import install_command

if TYPE_CHECKING:
    from magnetar.client import Client
    from magnetar.pipelines import PostgresMirror

app = typer.Typer(no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(help="Name of the mirror, with which the names of its topics begin.")]
DsnArgument = Annotated[str, typer.Argument(help="Address of the database, such as postgresql://ann@db.example/shop.")]
NamespaceOption = Annotated[str, typer.Option(help="The tenant/namespace of the mirror's topics.")]


@app.command()
def run(
    name: NameArgument,
    dsn: DsnArgument,
    table: Annotated[list[str], typer.Option(help="A table to mirror, or 'public.*' for a schema. Can be repeated.")],
    exclude_table: Annotated[
        list[str] | None, typer.Option(help="A table to leave out of a schema. Can be repeated.")
    ] = None,
    exclude_column: Annotated[
        list[str] | None,
        typer.Option(help="A column to leave out, such as users.password or '*.password'. Can be repeated."),
    ] = None,
    include_column: Annotated[
        list[str] | None, typer.Option(help="Undo the --exclude-column of an earlier run. Can be repeated.")
    ] = None,
    namespace: NamespaceOption = "public/default",
    no_wait: Annotated[
        bool, typer.Option("--no-wait", "-e", help="Exit once the topics have the committed transactions.")
    ] = False,
    resnapshot: Annotated[
        bool, typer.Option("--resnapshot", help="Replace the slot, and update the topics from a new snapshot.")
    ] = False,
    http_port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="Serve /metrics on this port of 127.0.0.1. 0 picks a free port."),
    ] = None,
    print_trigger: Annotated[
        bool, typer.Option("--print-trigger", help="Only print the SQL of the event trigger, for a superuser to run.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Publishes the rows of PostgreSQL tables, and then their changes until Ctrl-C. The next run resumes."""
    if print_trigger:
        _print_trigger(name, output)
        return
    chosen = {"exclude_tables": exclude_table, "exclude_columns": exclude_column, "include_columns": include_column}

    def create(client: Client) -> PostgresMirror:
        return _mirror(client, name, dsn, table, namespace, **{option: one or [] for option, one in chosen.items()})

    if dry_run:
        topics = run_with_client(server, timeout, lambda client: create(client).check())
        if output is Output.json:
            emit_json({"mirror": name, "topics": topics})
        else:
            emit_table(["table", "topic"], list(topics.items()))
        return

    async def body(client: Client) -> int:
        mirror = create(client)
        if http_port is not None:
            note(f"metrics: {_serve_metrics(mirror, http_port)}")
        running = asyncio.create_task(mirror.run(wait=not no_wait, resnapshot=resnapshot))
        for number in () if no_wait else (signal.SIGINT, signal.SIGTERM):
            with suppress(NotImplementedError):  # Event loops on Windows have no signal handlers.
                asyncio.get_running_loop().add_signal_handler(number, running.cancel)
        try:
            await running
        except asyncio.CancelledError:
            if no_wait:  # An interrupted run has not caught up, so it must not report success.
                raise
        return mirror._run.counts.total()

    count = run_with_client(server, timeout, body, waits=not no_wait)
    if output is Output.json:
        emit_json({"mirror": name, "messages": count})
    else:
        note(f"{name}: {number_of(count, 'message')}; PostgreSQL keeps its log for the next run")


@app.command()
def delete(
    name: NameArgument,
    dsn: DsnArgument,
    namespace: NamespaceOption = "public/default",
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Deletes the replication slot, the publication and the state of a stopped mirror, but not its tables' topics."""
    run_with_client(server, timeout, lambda client: _mirror(client, name, dsn, [], namespace).delete(dry_run=dry_run))
    if output is Output.json:
        emit_json({"mirror": name, "deleted": not dry_run})
    else:
        print(f"{'would delete' if dry_run else 'deleted'} the slot, the publication and the state of {name}")


def _print_trigger(name: str, output: Output) -> None:
    from magnetar.client import InvalidArgument

    try:
        sql = _mirror_class().trigger_sql(name)
    except InvalidArgument as error:
        fail_for(error)
    if output is Output.json:
        emit_json({"mirror": name, "sql": sql})
    else:
        print(sql)


def _mirror_class() -> type[PostgresMirror]:
    if not find_spec("pyarrow"):
        raise CommandFailed(f"a mirror needs psycopg and pyarrow: run {install_command('postgres')}")
    from magnetar.pipelines import PostgresMirror

    return PostgresMirror


def _mirror(
    client: Client, name: str, dsn: str, tables: list[str], namespace: str, **chosen: list[str]
) -> PostgresMirror:
    return _mirror_class()(
        client, name, dsn, tables, namespace=namespace, report=lambda text: note(printable(text)), **chosen
    )


def _serve_metrics(mirror: PostgresMirror, port: int) -> str:
    """Starts serving metrics and returns their URL. Raises CommandFailed."""
    from magnetar.pipelines._mirror.metrics import HOST, serve_metrics

    try:
        return f"http://{HOST}:{serve_metrics(mirror._run, port)}/metrics"
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise CommandFailed(f"cannot serve metrics on port {port}: {reason}; choose another --http-port") from None
