"""`magnetar limits`: shows and changes the limits of namespaces and principals."""

from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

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
from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.quantities import human_size, parse_byte_limit, parse_message_limit, parse_size

if TYPE_CHECKING:
    from magnetar.client import LimitsDescription

app = typer.Typer(no_args_is_help=True)


class Limit(StrEnum):
    publish_bytes = "publish-bytes"
    publish_messages = "publish-messages"
    delivery_bytes = "delivery-bytes"
    delivery_messages = "delivery-messages"
    connections = "connections"
    topics = "topics"
    max_message_bytes = "max-message-bytes"


def _byte_rate(text: str) -> Any:
    return typer.Option(parser=parse_byte_limit, metavar="RATE", help=f"{text}, such as 10MB/s.")


def _message_rate(text: str) -> Any:
    return typer.Option(parser=parse_message_limit, metavar="RATE", help=f"{text}, such as 5000/s.")


def _add_command(scope: str, text: str) -> None:
    @app.command(scope, help=f"{text} 0 means no limit.")
    def configure(
        name: Annotated[str, typer.Argument(help="The name, or '*' for the limits that all others inherit.")],
        publish_bytes: Annotated[int | None, _byte_rate("Maximum publish rate in bytes")] = None,
        publish_messages: Annotated[int | None, _message_rate("Maximum publish rate in messages")] = None,
        delivery_bytes: Annotated[int | None, _byte_rate("Maximum delivery rate in bytes")] = None,
        delivery_messages: Annotated[int | None, _message_rate("Maximum delivery rate in messages")] = None,
        connections: Annotated[int | None, typer.Option(min=0, help="Maximum connections per broker.")] = None,
        topics: Annotated[int | None, typer.Option(min=0, help="Maximum number of topics.")] = None,
        max_message_bytes: Annotated[
            int | None,
            typer.Option(
                parser=parse_size,
                metavar="SIZE",
                help="The largest message that the policies of a namespace can allow, from 5MiB to 64MiB.",
            ),
        ] = None,
        unset: Annotated[
            list[Limit] | None, typer.Option(help="Remove this limit, so that it is inherited. Repeatable.")
        ] = None,
        dry_run: DryRunOption = False,
        output: OutputOption = Output.table,
        server: ServerOption = DEFAULT_SERVER,
        timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    ) -> None:
        limits = run_with_client(
            server,
            timeout,
            lambda client: getattr(client.admin.limits, scope)(
                name,
                publish_bytes=publish_bytes,
                publish_messages=publish_messages,
                delivery_bytes=delivery_bytes,
                delivery_messages=delivery_messages,
                connections=connections,
                topics=topics,
                max_message_bytes=max_message_bytes,
                unset=[limit.name for limit in unset or ()],
                dry_run=dry_run,
            ),
        )
        if output is Output.json:
            emit_json({**plain(limits), "dry_run": dry_run})
            return
        if dry_run:
            note("after this change:")
        shown = [limit for limit in Limit if scope == "namespace" or limit is not Limit.max_message_bytes]
        rows = [(limit.value, _shown(limits, limit), limits.sources[limit.name]) for limit in shown]
        emit_table(["limit", "value", "from"], rows)


def _shown(limits: LimitsDescription, limit: Limit) -> str:
    value = getattr(limits, limit.name)
    if not value:
        return "no limit"
    if limit is Limit.max_message_bytes:
        return human_size(value)
    if limit.endswith("bytes"):
        return f"{human_size(value)}/s"
    return f"{value}/s" if limit.endswith("messages") else str(value)


add_list(
    app,
    "Lists the namespaces and principals that have limits.",
    lambda client: client.admin.limits.list(),
    ["scope", "name", *(limit.value for limit in Limit)],
    lambda one: (one.scope, one.name, *(_shown(one, limit) for limit in Limit)),
)
_add_command("namespace", "Shows or changes the limits of a namespace, such as public/default.")
_add_command(
    "principal", "Shows or changes the limits of a principal: token:NAME, user:SUBJECT, cert:NAME or anonymous."
)
