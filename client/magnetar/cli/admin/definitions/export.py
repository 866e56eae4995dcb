"""`magnetar export`: prints the file that `magnetar apply` takes."""

import enum
from typing import Annotated

import typer

from magnetar.cli.admin.definitions.progress import showing_progress
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CommandFailed,
    ServerOption,
    TimeoutOption,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_text


class FileFormat(enum.StrEnum):
    toml = "toml"
    json = "json"


def export(
    prefix: Annotated[str, typer.Argument(help="Export only this tenant or tenant/namespace.")] = "",
    no_grants: Annotated[
        bool, typer.Option("--no-grants", help="Leave out the grants. The permission view is then enough.")
    ] = False,
    output: Annotated[FileFormat, typer.Option("--output", help="Print TOML or JSON.")] = FileFormat.toml,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints the policies, topics, subscriptions and grants as a file for `magnetar apply`."""
    with showing_progress("reading") as show:
        found = run_with_client(
            server,
            timeout,
            lambda client: client.admin.definitions.export(prefix, grants=not no_grants, on_progress=show),
        )
    if not (document := found.to_dict()):
        raise CommandFailed(f"nothing is defined in {prefix}: name a tenant or tenant/namespace")
    if output is FileFormat.json:
        emit_json(document)
    else:
        emit_text(found.to_toml().removesuffix("\n"))
