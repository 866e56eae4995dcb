"""`magnetar access`: manages grants, tokens and the access mode."""

from __future__ import annotations

import enum
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_ERROR,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    add_list,
    ending_with,
    not_empty,
    run_with_client,
    show_list,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.quantities import parse_period

if TYPE_CHECKING:
    from magnetar.client import AccessDecision, AccessGrant, AccessIdentity, AccessStatus, AccessToken, Client, NewToken

app = typer.Typer(no_args_is_help=True)
tokens = typer.Typer(help="Tokens for programs and people.", no_args_is_help=True)
app.add_typer(tokens, name="token")

ACTIONS = ("produce", "consume", "admin", "view", "operate")
COLUMNS = ["principal", "actions", "topics", "subscriptions", "granted by", "at"]


class AccessModeOption(enum.StrEnum):
    off = "off"
    observe = "observe"
    enforce = "enforce"


def _actions(text: str) -> list[str]:
    """Parses produce,consume. Raises typer.BadParameter."""
    actions = [action.strip() for action in text.split(",")]
    for action in actions:
        if action not in ACTIONS:
            raise typer.BadParameter(f"{action!r} is not one of {', '.join(ACTIONS)}")
    return actions


PrincipalArgument = Annotated[str, typer.Argument(help="token:NAME, user:SUBJECT or anonymous.")]
ActionsHelp = "produce, consume, admin, view or operate; several with commas."
TopicsHelp = "A topic, or tenant/namespace/topic; each part may end in *."
SubscriptionHelp = "For which subscriptions consume counts; may end in *."


@app.command()
def grant(
    principal: PrincipalArgument,
    actions: Annotated[Any, typer.Argument(parser=_actions, metavar="ACTIONS", help=ActionsHelp)],
    topics: Annotated[str, typer.Argument(help=TopicsHelp)],
    subscription: Annotated[str, typer.Option("--subscription", help=SubscriptionHelp)] = "*",
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Allows a principal some actions on topics."""

    async def body(client: Client) -> list[AccessGrant]:
        return await client.admin.access.grant(principal, topics, actions, subscriptions=subscription, dry_run=dry_run)

    _show_grants(run_with_client(server, timeout, body), principal, dry_run, output)


@app.command()
def revoke(
    principal: PrincipalArgument,
    actions: Annotated[
        Any, typer.Argument(parser=_actions, metavar="ACTIONS", help=f"{ActionsHelp} Without it, all that it has.")
    ] = None,
    topics: Annotated[
        str | None,
        typer.Argument(
            parser=not_empty, metavar="TOPICS", help="The topics as the grant names them; default: all topics."
        ),
    ] = None,
    subscription: Annotated[
        str | None,
        typer.Option(
            "--subscription", parser=not_empty, metavar="TEXT", help="The subscription as the grant names it."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Takes back what was granted; streams that need it end within a second."""

    async def body(client: Client) -> list[AccessGrant]:
        return await client.admin.access.revoke(
            principal, topics, actions or (), subscriptions=subscription, dry_run=dry_run
        )

    _show_grants(run_with_client(server, timeout, body), principal, dry_run, output)


def _show_grants(grants: list[AccessGrant], principal: str, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({"principal": principal, "grants": plain(grants), "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    if grants:
        emit_table(COLUMNS, [_row(one) for one in grants])
    else:
        note(f"{principal} has no grant")


def _row(one: AccessGrant) -> tuple[object, ...]:
    return one.principal, ",".join(one.actions), one.topics, one.subscriptions, one.granted_by, _shown(one.granted)


def _shown(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M} UTC"


@app.command("list")
def list_(
    principal: Annotated[str | None, typer.Argument(help="Only the grants of this one.")] = None,
    topic: Annotated[str | None, typer.Option("--topic", help="Only those for this topic.")] = None,
    by: Annotated[str | None, typer.Option("--by", metavar="PRINCIPAL", help="Only those that it has given.")] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists grants, on all topics that you administer."""
    show_list(lambda client: client.admin.access.list(principal, topic, by), COLUMNS, _row, output, server, timeout)


@app.command()
def check(
    principal: PrincipalArgument,
    action: Annotated[str, typer.Argument(help="produce, consume, admin, view or operate.")],
    topic: Annotated[str | None, typer.Argument(help="Without it, any topic is enough.")] = None,
    subscription: Annotated[str | None, typer.Option("--subscription", help="For consume.")] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows whether grants allow something, and which one does; the exit code is 1 if none does."""

    async def body(client: Client) -> AccessDecision:
        return await client.admin.access.check(principal, action, topic, subscription=subscription)  # type: ignore[arg-type]  # The client checks it.

    decision = run_with_client(server, timeout, body)
    with ending_with(0 if decision.allowed else EXIT_ERROR):
        if output is Output.json:
            emit_json(plain(decision))
        elif decision.grant is not None:
            emit_table(COLUMNS, [_row(decision.grant)])
        else:
            note(f"no grant allows {principal} to {action}" + (f" {topic}" if topic else ""))


@app.command()
def whoami(
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the principal of your token, and what it was granted."""

    async def body(client: Client) -> AccessIdentity:
        return await client.admin.access.whoami()

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    print(found.principal)
    if found.expires is not None:
        note(f"its token ends at {_shown(found.expires)}")
    if found.mode != "enforce":
        note(f"every client may do everything: the access mode is {found.mode}")
    if found.grants:
        emit_table(COLUMNS, [_row(one) for one in found.grants])


@app.command()
def mode(
    mode: Annotated[AccessModeOption | None, typer.Argument(help="Change it; without this, show it.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or changes whether brokers refuse what no grant allows (enforce), only log it (observe), or neither."""

    async def body(client: Client) -> AccessStatus:
        return await client.admin.access.mode(None if mode is None else mode.value, dry_run=dry_run)

    status = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(status), "dry_run": dry_run})
        return
    print(status.mode)
    for obstacle in status.obstacles:
        note(f"not possible yet: {obstacle}")


@tokens.command()
def create(
    name: Annotated[str, typer.Argument(help="The token is for the principal token:NAME.")],
    expires: Annotated[
        float, typer.Option("--expires", parser=parse_period, metavar="PERIOD", help="When it ends, such as 90d.")
    ],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a token and prints it, once: the cluster does not keep it."""

    async def body(client: Client) -> NewToken:
        return await client.admin.access.tokens.create(name, expires=timedelta(seconds=expires), dry_run=dry_run)

    created = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(created), "dry_run": dry_run})
    elif dry_run:
        note(f"a token for token:{name} would be created, until {_shown(created.expires)}")
    else:
        print(created.secret)
        note(f"a token for token:{name}, id {created.id}, until {_shown(created.expires)}: it is not shown again")


add_list(
    tokens,
    "Lists tokens, without their secrets.",
    lambda client: client.admin.access.tokens.list(),
    ["id", "name", "expires", "created by", "at"],
    lambda one: (one.id, one.name, _shown(one.expires), one.created_by, _shown(one.created)),
)


@tokens.command("revoke")
def revoke_token(
    id: Annotated[str, typer.Argument(help="The id that `access token list` shows.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Ends a token: its streams end within a second."""

    async def body(client: Client) -> AccessToken:
        return await client.admin.access.tokens.revoke(id, dry_run=dry_run)

    revoked = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(revoked), "dry_run": dry_run})
    else:
        note(f"the token {id} of token:{revoked.name} {'would be' if dry_run else 'is'} revoked")
