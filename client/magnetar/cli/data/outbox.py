"""`magnetar outbox`: creates a transactional outbox, checks its schemas, and publishes, shows and repairs its rows."""

import logging
import os
import sys
from importlib import import_module
from typing import Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_ERROR,
    EXIT_SOMETHING_TO_DO,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    ending_with,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, number_of, plain, printable

app = typer.Typer(no_args_is_help=True)

DatabaseArgument = Annotated[
    str,
    typer.Argument(
        envvar="MAGNETAR_OUTBOX_DATABASE",
        help="Address of the database, such as postgresql://ann@db.example/shop or sqlite:///shop.db.",
    ),
]


@app.command()
def create(database: DatabaseArgument, dry_run: DryRunOption = False, output: OutputOption = Output.table) -> None:
    """Creates the outbox table, or upgrades it. --dry-run prints the SQL, for use in a migration."""
    from magnetar.integrations.outbox import create_table, table_sql
    from magnetar.integrations.outbox._database import database_of

    statements = table_sql(database_of(database).dialect)
    if not dry_run:
        create_table(database)
    if output is Output.json:
        emit_json({"sql": statements, "applied": not dry_run})
    else:
        print("\n".join(f"{one};" for one in statements) if dry_run else "the table magnetar_outbox is ready")


@app.command()
def relay(
    database: DatabaseArgument,
    no_wait: Annotated[bool, typer.Option("--no-wait", "-e", help="Exit once no row is left to publish.")] = False,
    poll_interval: Annotated[float, typer.Option(help="Seconds between reads while the table is empty.")] = 0.1,
    http_port: Annotated[
        int | None, typer.Option(min=0, max=65535, help="Serve /metrics on this port. 0 picks a free port.")
    ] = None,
    http_host: Annotated[str, typer.Option(help="The address on which --http-port listens.")] = "127.0.0.1",
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Publishes the committed rows of an outbox and deletes them, until Ctrl-C."""
    from magnetar.client.sync import connect
    from magnetar.integrations import outbox

    log, notes = logging.getLogger("magnetar.outbox"), _Notes()
    log.setLevel(logging.INFO)
    log.addHandler(notes)
    try:
        with connect(server, timeout=timeout) as client:
            running = outbox.Relay(database, client, poll_interval=poll_interval)
            count = running.run(wait=not no_wait, http_port=http_port, http_host=http_host)
    finally:
        log.removeHandler(notes)
    if output is Output.json:
        emit_json({"published": count})
    else:
        print(f"published {number_of(count, 'message')}")
    if no_wait and (failed := outbox.status(database).failed_rows):
        raise CommandFailed(f"{number_of(failed, 'row')} cannot be published: see `magnetar outbox status`")


@app.command()
def status(database: DatabaseArgument, output: OutputOption = Output.table) -> None:
    """Shows how many rows are waiting, and the rows that cannot be published. Exits with code 3 if there are any."""
    from magnetar.integrations import outbox

    found = outbox.status(database)
    with ending_with(EXIT_SOMETHING_TO_DO if found.failed_rows else 0):
        if output is Output.json:
            emit_json(plain(found))
            return
        age = f", the oldest for {found.oldest_age_s:.0f} s" if found.rows else ""
        print(f"{number_of(found.rows, 'row')} waiting{age}; {found.failed_rows} failed")
        if found.failures:
            rows = [(one.id, one.topic, one.key or "", one.attempts, one.error) for one in found.failures]
            emit_table(["id", "topic", "key", "attempts", "error"], rows)
            note("if a schema is refused, see `magnetar outbox repair --help`")


@app.command()
def check(
    modules: Annotated[list[str], typer.Argument(help="Python modules to import, such as shop.events.")],
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks the schemas of an application's outboxes and shared producers. Exits with code 1 if any is refused."""
    from magnetar.client.sync import connect
    from magnetar.integrations import outbox

    sys.path.insert(0, os.getcwd())
    for name in modules:
        try:
            import_module(name)
        except Exception as error:  # The application's code can raise any exception.
            raise CommandFailed(f"{name} cannot be imported: {type(error).__name__}: {error}", EXIT_USAGE) from None
    with connect(server, timeout=timeout) as client:
        checks = outbox.check_schemas(client)
    if not checks:
        raise CommandFailed("no outbox or shared producer has a schema: name the module that declares them", EXIT_USAGE)
    with ending_with(EXIT_ERROR if any(one.problems for one in checks) else 0):
        if output is Output.json:
            emit_json([plain(one) for one in checks])
            return
        for one in checks:
            for line in one.problems or ["compatible"]:
                print(printable(f"{one.topic}: {line}"))


@app.command()
def repair(
    database: DatabaseArgument,
    topic: Annotated[str, typer.Option(help="The topic whose rows are repaired.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Gives the topic's schema to rows whose own schema is refused. Exits with code 3 if a value does not fit it."""
    from magnetar.client.sync import connect
    from magnetar.integrations import outbox

    with connect(server, timeout=timeout) as client:
        done = outbox.repair(database, topic, client, dry_run=dry_run)
    with ending_with(EXIT_SOMETHING_TO_DO if done.unfit_rows else 0):
        if output is Output.json:
            emit_json(plain(done) | {"applied": not dry_run})
            return
        verb = "would repair" if dry_run else "repaired"
        print(f"{verb} {number_of(done.repaired_rows, 'row')}; {done.unfit_rows} cannot be repaired")
        if done.unfit:
            emit_table(["id", "key", "reason"], [(one.id, one.key or "", one.error) for one in done.unfit])


class _Notes(logging.Handler):
    """Prints the relay's log on stderr."""

    def emit(self, record: logging.LogRecord) -> None:
        note(printable(record.getMessage()))
