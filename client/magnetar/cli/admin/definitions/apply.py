"""`magnetar apply`: makes a cluster match a file, after showing the differences."""

import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.admin.access import showing_warnings
from magnetar.cli.admin.definitions.progress import showing_progress
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_SOMETHING_TO_DO,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    ending_with,
    not_empty,
    run_with_client,
)
from magnetar.cli.framework.confirmation import confirm_drop
from magnetar.cli.framework.output import emit_json, note, number_of, plain, printable
from magnetar.cli.framework.undo_hint import UndoHint

if TYPE_CHECKING:
    from magnetar.client import Client, ClusterDefinitions, DefinitionChange, DefinitionPlan

TOPICS_SHOWN = 3
_SIGNS = {"create": "+", "grant": "+", "update": "~", "revoke": "-"}


def apply(
    file: Annotated[str, typer.Argument(help="A TOML or JSON file, as `magnetar export` prints it. - is stdin.")],
    prune_grants: Annotated[
        str | None,
        typer.Option(
            parser=not_empty,
            metavar="SCOPE",
            help="Revoke the grants and Kafka ACLs that the file lacks, within this tenant or tenant/namespace. "
            "'*' means everywhere.",
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm changes that can drop messages.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the differences, and exit with 3 if there are any.")
    ] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates and updates the policies, topics, subscriptions and grants of a file.

    It deletes no topic or subscription, and asks before a change that can drop messages.
    """
    wanted = _read(file)
    with showing_progress("comparing") as show:
        plan = run_with_client(
            server,
            timeout,
            lambda client: client.admin.definitions.plan(wanted, prune_grants=prune_grants, on_progress=show),
        )
    if output is Output.table:
        with suppress(BrokenPipeError):  # The command must not seem to have succeeded just because `head` has exited.
            _show(plan)
    if plan.changes and not dry_run:
        if plan.drops_messages and not yes:
            _confirm(plan, can_ask=file != "-" and output is Output.table)
        undo = UndoHint(None, not plan.drops_messages)
        with showing_warnings(), showing_progress("applying") as show:

            async def body(client: Client) -> None:
                await undo.prepare(client)
                await client.admin.definitions.apply(plan, allow_drop=True, on_progress=show)

            run_with_client(server, timeout, body)
        undo.show()
    with ending_with(EXIT_SOMETHING_TO_DO if dry_run and plan.changes else 0):
        if output is Output.json:
            found = {"changes": plain(plan.changes), "notices": plan.notices, "drops_messages": plan.drops_messages}
            emit_json({**found, "dry_run": dry_run})
        elif plan.changes:
            note(f"{'would make' if dry_run else 'made'} {number_of(len(plan.changes), 'change')}")
        else:
            note("nothing to change")


def _read(file: str) -> ClusterDefinitions:
    from magnetar.client import ClusterDefinitions
    from magnetar.client._tooling.admin import FILE_BYTES_MAX

    if file == "-":
        return ClusterDefinitions.parse(sys.stdin.buffer.read(FILE_BYTES_MAX + 1))
    return ClusterDefinitions.load(file)


def _show(plan: DefinitionPlan) -> None:
    for notice in plan.notices:
        note(f"notice: {printable(notice)}")
    for change in plan.changes:
        print(printable(_line(change)))
        if change.drops_from:
            print(f"    can drop messages of {_topics(change)}")
    sys.stdout.flush()


def _line(change: DefinitionChange) -> str:
    subject = f"{_SIGNS[change.action]} {change.kind} {change.name}".rstrip()
    if change.action == "update":
        return f"{subject}: {change.key} {_value(change.before)} -> {_value(change.after)}"
    keys: Mapping[str, object] = change.after or change.before
    shown = [f"{key} {_value(value)}" for key, value in keys.items() if (key, value) != ("subscriptions", "*")]
    return f"{subject}: {', '.join(shown)}"


def _value(value: object) -> str:
    if value is None:
        return "(inherited)"
    if isinstance(value, Mapping):
        return json.dumps(value, ensure_ascii=False) if value else "none"
    return ",".join(value) if isinstance(value, list) else str(value) or '""'


def _topics(change: DefinitionChange) -> str:
    more = len(change.drops_from) - TOPICS_SHOWN
    return ", ".join(change.drops_from[:TOPICS_SHOWN]) + (f" and {more:,} more" if more > 0 else "")


def _confirm(plan: DefinitionPlan, *, can_ask: bool) -> None:
    """Asks on a terminal whether messages may be dropped. Raises CommandFailed unless the answer is yes."""
    from magnetar.client._tooling.admin import cause_of_drop

    first, *others = (change for change in plan.changes if change.drops_from)
    more = f", as can {number_of(len(others), 'other change')}" if others else ""
    danger = f"{cause_of_drop(first)} can drop messages of {_topics(first)}{more}"
    confirm_drop(danger, can_ask=can_ask)
