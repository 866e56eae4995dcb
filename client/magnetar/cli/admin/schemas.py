"""`magnetar schemas`: manages the schemas of the messages in topics."""

import enum
import graphlib
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.data.sql import column_declaration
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
from magnetar.runtime.extras import install_command

if TYPE_CHECKING:
    from magnetar.client import Client, RegisteredSchema, Schema, SchemaSubject, SubjectDescription

app = typer.Typer(no_args_is_help=True)


class SchemaTypeOption(enum.StrEnum):
    avro = "avro"
    json = "json"
    protobuf = "protobuf"


class UnknownFieldsOption(enum.StrEnum):
    fail = "fail"
    ignore = "ignore"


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
    Path, typer.Argument(help="The file with the schema: .avsc, .json or .proto.", exists=True, dir_okay=False)
]
TypeOption = Annotated[
    SchemaTypeOption | None,
    typer.Option("--type", help="The schema type. By default, the file extension determines it."),
]
VersionOption = Annotated[
    int | None, typer.Option("--version", min=1, help="The version to show. The default is the newest.")
]

_TYPES = {
    ".avsc": SchemaTypeOption.avro,
    ".json": SchemaTypeOption.json,
    ".proto": SchemaTypeOption.protobuf,
}


async def _subjects(client: Client) -> list[SchemaSubject]:
    return await client.admin.schemas.list()


add_list(
    app,
    "Lists the subjects of topics on which you have a permission.",
    _subjects,
    ["subject", "type", "versions", "newest", "schema id"],
    lambda one: (one.subject, one.type, one.versions, one.version, str(one.id)),
)


@app.command()
def show(
    subject: SubjectArgument,
    version: VersionOption = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints a schema to stdout, and its version, id and compatibility level to stderr."""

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
    """Registers a schema as the newest version of a subject, if it is compatible with the earlier versions."""
    schema = _schema(file, type)

    async def body(client: Client) -> RegisteredSchema:
        return await client.admin.schemas.register(subject, schema, dry_run=dry_run)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("dry run, nothing was changed")
    emit_facts([("subject", subject), ("version", found.version), ("schema id", str(found.id or "-"))])


@app.command("import")
def import_schemas(
    file: Annotated[
        Path, typer.Argument(help="The other registry's response to GET /schemas.", exists=True, dir_okay=False)
    ],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Imports the schemas of another registry with their ids and versions. It is safe to run this again."""
    exported = _exported(file)

    async def body(client: Client) -> int:
        new = await _import_all(client, exported, dry_run=True)  # Find conflicts before anything is stored.
        return new if dry_run else await _import_all(client, exported, dry_run=False)

    new = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"imported": new, "already_present": len(exported) - new, "dry_run": dry_run})
        return
    if dry_run:
        note("dry run, nothing was changed")
    emit_facts([("imported versions", new), ("already present", len(exported) - new)])


async def _import_all(client: Client, exported: list[dict[str, Any]], *, dry_run: bool) -> int:
    """Returns the number of new versions."""
    from magnetar.client import InvalidArgument
    from magnetar.client._tooling.schemas import import_schema_version

    new = 0
    for item in exported:
        try:
            new += await import_schema_version(client, item, dry_run=dry_run)
        except InvalidArgument as error:
            raise CommandFailed(f"cannot import version {item['version']} of {item['subject']!r}: {error}") from None
    return new


def _exported(file: Path) -> list[dict[str, Any]]:
    """Returns the exported versions, each after those that it references. Raises typer.BadParameter."""
    try:
        items = {(item["subject"], item["version"]): item for item in json.loads(file.read_bytes())}
        references = {
            key: [(one["subject"], one["version"]) for one in items[key].get("references") or ()]
            for key in sorted(items)
        }
        return [items[key] for key in graphlib.TopologicalSorter(references).static_order() if key in items]
    except ValueError, TypeError, KeyError, RecursionError:
        raise typer.BadParameter(
            f"{file.name} is not a list of schemas: save the other registry's response to GET /schemas?deleted=true"
        ) from None


@app.command()
def check(
    subject: SubjectArgument,
    file: FileArgument,
    type: TypeOption = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks whether a schema is compatible with a subject's versions. The exit code is 1 if it is not."""
    schema = _schema(file, type)

    async def body(client: Client) -> list[str]:
        return await client.admin.schemas.check(subject, schema)

    problems = run_with_client(server, timeout, body)
    with ending_with(EXIT_ERROR if problems else 0):
        if output is Output.json:
            emit_json({"subject": subject, "fits": not problems, "problems": problems})
        else:
            print("\n".join(problems) or "the schema is compatible")


@app.command()
def delete(
    subject: SubjectArgument,
    version: Annotated[
        int | None, typer.Option("--version", min=1, help="The version to delete. The default is all.")
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Deletes versions, so that new schemas are no longer compared with them. Messages stay readable."""

    async def body(client: Client) -> tuple[int, ...]:
        return await client.admin.schemas.delete(subject, version, dry_run=dry_run)

    versions = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"subject": subject, "versions": list(versions), "dry_run": dry_run})
    else:
        note(f"{'dry run, would delete' if dry_run else 'deleted'}: versions {', '.join(map(str, versions))}")


@app.command()
def compatibility(
    compatibility: Annotated[
        CompatibilityOption | None, typer.Argument(help="The new level. If omitted, the current level is shown.")
    ] = None,
    subject: Annotated[
        str | None,
        typer.Option(
            "--subject",
            parser=not_empty,
            metavar="SUBJECT",
            help="The subject. If omitted, the cluster's default applies.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or sets which schema changes are accepted."""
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
    topic: Annotated[str, typer.Argument(help="A topic whose messages are JSON objects or Avro records.")],
    engine: Annotated[
        EngineOption, typer.Option("--for", help="The engine whose SQL dialect is printed.")
    ] = EngineOption.flink,
    time: Annotated[
        str | None, typer.Option(help="The event time column. The default is the message's timestamp.")
    ] = None,
    kafka: Annotated[str, typer.Option(help="Address of a broker for Kafka clients.")] = "localhost:9092",
    registry: Annotated[
        str, typer.Option(help="URL of a broker's HTTP port, from which the engine fetches Avro schemas.")
    ] = "http://localhost:7651",
    column: Annotated[
        list[str] | None, typer.Option(metavar="NAME=TYPE", help="Declare the type of a column, such as id=BIGINT.")
    ] = None,
    table: Annotated[
        bool | None,
        typer.Option(
            "--table/--stream", help="Read the newest row of each key, as for a compacted topic, or all rows."
        ),
    ] = None,
    unknown_fields: Annotated[
        UnknownFieldsOption | None,
        typer.Option(help="What a job does with a field that its table lacks. With a schema, the default is fail."),
    ] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints the CREATE TABLE statement with which another engine reads a topic."""
    declared = dict(map(column_declaration, column or ()))
    try:
        from magnetar.pipelines._tools.engine_topic import describe_topic
        from magnetar.pipelines._tools.flink_table import flink_table
    except ModuleNotFoundError:
        raise CommandFailed(f"this command needs DuckDB: run {install_command('pipelines')}") from None

    async def body(client: Client) -> str:
        described = await describe_topic(client, topic, declared)
        checks = None if unknown_fields is None else unknown_fields is UnknownFieldsOption.fail
        return flink_table(described, time, kafka, registry, by_key=table, checks_fields=checks)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"topic": topic, "for": engine.value, "ddl": found})
    else:
        emit_text(found)


def _schema(file: Path, type: SchemaTypeOption | None) -> Schema:
    """Reads a schema from a file. Raises typer.BadParameter if its type is unknown or it is not UTF-8."""
    from magnetar.client import Schema

    kind = type or _TYPES.get(file.suffix)
    if kind is None:
        raise typer.BadParameter(f"{file.name} has an unknown extension: add --type avro, json or protobuf")
    try:
        text = file.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError:
        raise typer.BadParameter(f"{file.name} is not UTF-8 text") from None
    makers = {"avro": Schema.avro, "json": Schema.json, "protobuf": Schema.protobuf}
    return makers[kind.value](text)
