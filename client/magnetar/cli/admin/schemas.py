"""`magnetar schemas`: manages the schemas of the messages in topics."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_ERROR,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    add_list,
    ending_with,
    not_empty,
    run_with_client,
)
from magnetar.cli.framework.output import emit_facts, emit_json, emit_text, note, plain

if TYPE_CHECKING:
    from magnetar.client import Client, RegisteredSchema, Schema, SchemaSubject, SubjectDescription

app = typer.Typer(no_args_is_help=True)


class SchemaTypeOption(enum.StrEnum):
    avro = "avro"
    json = "json"
    protobuf = "protobuf"


class CompatibilityOption(enum.StrEnum):
    none = "none"
    backward = "backward"
    backward_transitive = "backward_transitive"
    forward = "forward"
    forward_transitive = "forward_transitive"
    full = "full"
    full_transitive = "full_transitive"


class EngineOption(enum.StrEnum):
    flink = "flink"


SubjectArgument = Annotated[str, typer.Argument(help="Usually TOPIC-value, or TOPIC-key for keys.")]
FileArgument = Annotated[
    Path, typer.Argument(help="With the schema: .avsc, .json or .proto.", exists=True, dir_okay=False)
]
TypeOption = Annotated[SchemaTypeOption | None, typer.Option("--type", help="Without it, the file's ending decides.")]
VersionOption = Annotated[int | None, typer.Option("--version", min=1, help="One version instead of the newest.")]

_TYPES = {
    ".avsc": SchemaTypeOption.avro,
    ".json": SchemaTypeOption.json,
    ".proto": SchemaTypeOption.protobuf,
}


async def _subjects(client: Client) -> list[SchemaSubject]:
    return await client.admin.schemas.list()


add_list(
    app,
    "Lists the subjects of topics on which you have a right.",
    _subjects,
    ["subject", "type", "versions", "newest", "schema id"],
    lambda one: (one.subject, one.type, one.versions, one.version, one.id),
)


@app.command()
def show(
    subject: SubjectArgument,
    version: VersionOption = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints a schema. What else is known about it goes to stderr."""

    async def body(client: Client) -> SubjectDescription:
        return await client.admin.schemas.describe(subject, version)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    note(
        f"version {found.version} of {', '.join(map(str, found.versions))}, schema id {found.id}, "
        f"{found.schema.type}, compatibility {found.compatibility}"
    )
    emit_text(found.schema.text)


@app.command()
def register(
    subject: SubjectArgument,
    file: FileArgument,
    type: TypeOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Makes a schema the newest version of a subject, if it fits the earlier ones."""
    schema = _schema(file, type)

    async def body(client: Client) -> RegisteredSchema:
        return await client.admin.schemas.register(subject, schema, dry_run=dry_run)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("dry run, nothing was changed")
    emit_facts([("subject", subject), ("version", found.version), ("schema id", found.id or "-")])


@app.command()
def check(
    subject: SubjectArgument,
    file: FileArgument,
    type: TypeOption = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Whether a schema fits the earlier ones of a subject. The exit code is 1 if it does not."""
    schema = _schema(file, type)

    async def body(client: Client) -> list[str]:
        return await client.admin.schemas.check(subject, schema)

    problems = run_with_client(server, timeout, body)
    with ending_with(EXIT_ERROR if problems else 0):
        if output is Output.json:
            emit_json({"subject": subject, "fits": not problems, "problems": problems})
        else:
            print("\n".join(problems) or "it fits")


@app.command()
def delete(
    subject: SubjectArgument,
    version: Annotated[int | None, typer.Option("--version", min=1, help="One version instead of all.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Takes versions away, so that new ones are no longer compared with them. Messages stay readable."""

    async def body(client: Client) -> tuple[int, ...]:
        return await client.admin.schemas.delete(subject, version, dry_run=dry_run)

    versions = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"subject": subject, "versions": list(versions), "dry_run": dry_run})
    else:
        note(f"{'dry run, would delete' if dry_run else 'deleted'}: versions {', '.join(map(str, versions))}")


@app.command()
def compatibility(
    compatibility: Annotated[CompatibilityOption | None, typer.Argument(help="Without it, it is shown.")] = None,
    subject: Annotated[
        str | None,
        typer.Option(
            "--subject", parser=not_empty, metavar="SUBJECT", help="Without it, for all that have no own one."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or sets which changes of schemas are accepted."""
    wanted: Any = None if compatibility is None else compatibility.value

    async def body(client: Client) -> str:
        return await client.admin.schemas.compatibility(subject, wanted, dry_run=dry_run)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"subject": subject, "compatibility": found, "dry_run": dry_run})
    else:
        print(found)


@app.command()
def ddl(
    topic: Annotated[str, typer.Argument(help="With JSON objects as messages.")],
    engine: Annotated[EngineOption, typer.Option("--for", help="Whose SQL.")] = EngineOption.flink,
    time: Annotated[str | None, typer.Option(help="Column with the event time; else that of the message.")] = None,
    kafka: Annotated[str, typer.Option(help="Address of a broker for Kafka clients.")] = "localhost:9092",
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints the CREATE TABLE with which another engine reads a topic. The first rows decide about the columns."""
    try:
        from magnetar.pipelines._runtime.rows import first_rows
        from magnetar.pipelines._tools.engine_columns import columns_of, flink_table
    except ModuleNotFoundError:
        raise CommandFailed("this needs DuckDB: pip install 'magnetar[pipelines]'") from None

    async def body(client: Client) -> str:
        types = columns_of(topic, await first_rows(client, topic))
        return flink_table(topic.rpartition("/")[2], types, time, kafka)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "for": engine.value, "ddl": found})
    else:
        emit_text(found)


def _schema(file: Path, type: SchemaTypeOption | None) -> Schema:
    """Raises typer.BadParameter."""
    from magnetar.client import Schema

    kind = type or _TYPES.get(file.suffix)
    if kind is None:
        raise typer.BadParameter(f"{file.name} does not say which type it has: add --type avro, json or protobuf")
    try:
        text = file.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError:
        raise typer.BadParameter(f"{file.name} is not text in UTF-8") from None
    makers = {"avro": Schema.avro, "json": Schema.json, "protobuf": Schema.protobuf}
    return makers[kind.value](text)
