"""`magnetar access`: manages grants, tokens and the access mode."""

import enum
from collections.abc import Iterator
from contextlib import contextmanager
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
from magnetar.cli.framework.output import emit_json, emit_table, note, plain, printable
from magnetar.cli.framework.quantities import parse_period
from magnetar.text.access import naming_rule

if TYPE_CHECKING:
    from magnetar.client import (
        AccessDecision,
        AccessGrant,
        AccessIdentity,
        AccessLoss,
        AccessStatus,
        AccessToken,
        Client,
        GroupAclStatus,
        KafkaAcl,
        NewToken,
    )

app = typer.Typer(no_args_is_help=True)
tokens = typer.Typer(help="Create, list and revoke tokens.", no_args_is_help=True)
app.add_typer(tokens, name="token")

ACTIONS = ("produce", "consume", "admin", "view", "operate", "replicate")
COLUMNS = ["principal", "actions", "topics", "subscriptions", "granted by", "at"]
ACL_COLUMNS = ["principal", "operation", "resource", "name", "pattern", "namespace"]


class AccessModeOption(enum.StrEnum):
    off = "off"
    observe = "observe"
    enforce = "enforce"


class GroupAclsOption(enum.StrEnum):
    required = "required"
    optional = "optional"


def _actions(text: str) -> list[str]:
    """Parses a comma-separated list of actions, such as `produce,consume`. Raises typer.BadParameter."""
    actions = [action.strip() for action in text.split(",")]
    for action in actions:
        if action not in ACTIONS:
            raise typer.BadParameter(f"{action!r} is not one of {', '.join(ACTIONS)}")
    return actions


PrincipalArgument = Annotated[str, typer.Argument(help="token:NAME, user:SUBJECT, group:NAME, cert:NAME or anonymous.")]
ActionsHelp = "Comma-separated list of produce, consume, admin, view and operate."
TopicsHelp = "A topic name or tenant/namespace/topic. Each part may end in *."
SubscriptionHelp = "The subscription to which the consume action applies. It may end in *."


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
    """Allows a principal to perform actions on topics."""

    async def body(client: Client) -> list[AccessGrant]:
        return await client.admin.access.grant(principal, topics, actions, subscriptions=subscription, dry_run=dry_run)

    _show_grants(run_with_client(server, timeout, body), principal, dry_run, output)


@app.command()
def revoke(
    principal: PrincipalArgument,
    actions: Annotated[
        Any, typer.Argument(parser=_actions, metavar="ACTIONS", help=f"{ActionsHelp} Default: all actions.")
    ] = None,
    topics: Annotated[
        str | None,
        typer.Argument(
            parser=not_empty, metavar="TOPICS", help="The topics, exactly as in the grant. Default: all topics."
        ),
    ] = None,
    subscription: Annotated[
        str | None,
        typer.Option(
            "--subscription", parser=not_empty, metavar="TEXT", help="The subscription, exactly as in the grant."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Revokes grants. Producers and consumers that depend on them are disconnected within a second."""

    async def body(client: Client) -> list[AccessGrant]:
        return await client.admin.access.revoke(
            principal, topics, actions or (), subscriptions=subscription, dry_run=dry_run
        )

    with showing_warnings():
        _show_grants(run_with_client(server, timeout, body), principal, dry_run, output)
    if output is Output.table and {"consume", "admin"} & set(actions or ACTIONS):
        note("its subscriptions stay and retain messages: find unused ones with `magnetar subscriptions list TOPIC`")


@contextmanager
def showing_warnings() -> Iterator[None]:
    """Prints the warnings that a change could be lost with the metadata store."""
    from magnetar.client._tooling.admin import collecting_warnings

    with collecting_warnings() as warnings:
        try:
            yield
        finally:
            for warning in warnings:
                note(f"magnetar: warning: {warning}")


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
    principal: Annotated[str | None, typer.Argument(help="List only the grants of this principal.")] = None,
    topic: Annotated[str | None, typer.Option("--topic", help="List only the grants for this topic.")] = None,
    by: Annotated[
        str | None, typer.Option("--by", metavar="PRINCIPAL", help="List only the grants that this principal made.")
    ] = None,
    kafka_acls: Annotated[
        bool, typer.Option("--kafka-acls", help="List only Kafka ACLs, which JSON output otherwise omits.")
    ] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists the grants and Kafka ACLs on all topics that you administer."""
    if kafka_acls and by:
        raise typer.BadParameter("Kafka ACLs do not record who made them: leave out --by")
    if kafka_acls:
        show_list(
            lambda client: client.admin.access.kafka_acls.list(principal, topic),
            ACL_COLUMNS,
            _acl_row,
            output,
            server,
            timeout,
        )
        return

    async def body(client: Client) -> tuple[list[AccessGrant], list[KafkaAcl]]:
        access = client.admin.access
        return await access.list(principal, topic, by), [] if by else await access.kafka_acls.list(principal, topic)

    grants, acls = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(grants))
        if acls:
            note("there are also Kafka ACLs: list them with --kafka-acls")
        return
    emit_table(COLUMNS, [_row(one) for one in grants])
    if acls:
        print()
        emit_table(ACL_COLUMNS, [_acl_row(one) for one in acls], title="Kafka ACLs")


def _acl_row(one: KafkaAcl) -> tuple[object, ...]:
    pattern = "prefixed" if one.prefixed else "literal"
    return one.principal, one.operation, one.resource, printable(one.name), pattern, one.namespace


@app.command()
def check(
    principal: PrincipalArgument,
    action: Annotated[str, typer.Argument(help="produce, consume, admin, view or operate.")],
    topic: Annotated[str | None, typer.Argument(help="The topic to check. Default: any topic.")] = None,
    subscription: Annotated[
        str | None, typer.Option("--subscription", help="The subscription to check, for the consume action.")
    ] = None,
    kafka_group: Annotated[
        str | None, typer.Option("--kafka-group", help="The consumer group to check, for a Kafka client.")
    ] = None,
    member_of: Annotated[
        list[str] | None,
        typer.Option("--member-of", metavar="NAME", help="A group that the user's token names. Repeatable."),
    ] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the grant or ACL that allows an action. Exits with 1 if none allows it."""

    async def body(client: Client) -> AccessDecision:
        return await client.admin.access.check(
            principal,
            action,  # type: ignore[arg-type]  # The client checks it.
            topic,
            subscription=subscription,
            kafka_group=kafka_group,
            member_of=member_of or (),
        )

    decision = run_with_client(server, timeout, body)
    with ending_with(0 if decision.allowed else EXIT_ERROR):
        if output is Output.json:
            emit_json(plain(decision))
        elif decision.grant is not None:
            emit_table(COLUMNS, [_row(decision.grant)])
        elif decision.kafka_acl is not None:
            emit_table(ACL_COLUMNS, [_acl_row(decision.kafka_acl)])
        elif decision.allowed:
            note(f"the certificate of {principal} allows this")
        else:
            note(f"no grant allows {principal} to {action}" + (f" {topic}" if topic else ""))
            if principal.startswith("user:") and not member_of:
                note("the user may also have permissions of groups: name them with --member-of")
            if decision.reason and (subscription or kafka_group):
                note(decision.reason)
        if decision.kafka_reason:
            note(f"Kafka clients cannot use the group of this name: {decision.kafka_reason}")


@app.command()
def whoami(
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the principal of your token, with its grants and Kafka ACLs."""

    async def body(client: Client) -> AccessIdentity:
        return await client.admin.access.whoami()

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    print(found.principal)
    if found.expires is not None:
        proof = "certificate" if found.principal.startswith("cert:") else "token"
        note(f"the {proof} expires at {_shown(found.expires)}")
    if found.groups:
        note(f"the token names these groups: {', '.join(found.groups)}")
    if found.mode != "enforce":
        note(f"grants are not enforced, because the access mode is {found.mode}")
    if found.grants:
        emit_table(COLUMNS, [_row(one) for one in found.grants])
    if found.kafka_acls:
        print()
        emit_table(ACL_COLUMNS, [_acl_row(one) for one in found.kafka_acls], title="Kafka ACLs")
    if rule := naming_rule(found):
        note(rule)


@app.command()
def mode(
    mode: Annotated[
        AccessModeOption | None, typer.Argument(help=("The new mode. Omit it to show the current mode."))
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or sets the access mode.

    Requests without a grant are rejected (enforce), logged (observe) or allowed (off).
    """

    async def body(client: Client) -> AccessStatus:
        return await client.admin.access.mode(None if mode is None else mode.value, dry_run=dry_run)

    with showing_warnings():
        status = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(status), "dry_run": dry_run})
        return
    print(status.mode)
    for blocker in status.obstacles:
        note(f"not possible yet: {blocker}")


@app.command("group-acls")
def group_acls(
    rule: Annotated[GroupAclsOption | None, typer.Argument(help="The new rule. Omit it to show the rule.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or sets whether group ACLs are required, and lists who loses access by that.

    If they are required, a principal can use only the subscriptions and consumer groups that its ACLs or grants name.
    """

    async def body(client: Client) -> GroupAclStatus:
        return await client.admin.access.group_acls(None if rule is None else rule.value, dry_run=dry_run)

    with showing_warnings():
        status = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(status), "dry_run": dry_run})
        return
    print(status.rule)
    if status.losses:
        columns = ["principal", "topics", "keeps only", "would lose" if dry_run else "has lost"]
        emit_table(columns, [_loss_row(one) for one in status.losses])
    elif rule is GroupAclsOption.required:
        note("no principal loses access")
    if status.omitted_losses:
        note(f"{status.omitted_losses:,} more grants are affected")
    for broker in status.silent_brokers:
        note(f"the consumer groups of broker {broker} are not listed, because it did not respond")
    for blocker in status.obstacles:
        note(f"not possible yet: {blocker}")


def _loss_row(loss: AccessLoss) -> tuple[object, ...]:
    lost = [f"{name} on {topic}" for topic, name in loss.subscriptions]
    lost += [f"group {printable(name)} on {topic}" for topic, name in loss.groups]
    more = f" and {loss.count - len(lost):,} more" if loss.count > len(lost) else ""
    kept = printable(", ".join(loss.kept)) or "no name"
    return loss.principal, loss.topics, kept, ", ".join(lost) + more or "none that exists"


@tokens.command()
def create(
    name: Annotated[str, typer.Argument(help="Name of the token. Its principal is token:NAME.")],
    expires: Annotated[
        float,
        typer.Option("--expires", parser=parse_period, metavar="PERIOD", help="The token's lifetime, such as 90d."),
    ],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a token and prints its secret. The cluster does not store the secret, so it is shown only once."""

    async def body(client: Client) -> NewToken:
        return await client.admin.access.tokens.create(name, expires=timedelta(seconds=expires), dry_run=dry_run)

    created = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(created), "dry_run": dry_run})
    elif dry_run:
        note(f"would create a token for token:{name} that expires at {_shown(created.expires)}")
    else:
        print(created.secret)
        note(
            f"created token {created.id} for token:{name}, which expires at {_shown(created.expires)}; the secret "
            "is not shown again"
        )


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
    """Revokes a token. Producers and consumers that use it are disconnected within a second."""

    async def body(client: Client) -> AccessToken:
        return await client.admin.access.tokens.revoke(id, dry_run=dry_run)

    with showing_warnings():
        revoked = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(revoked), "dry_run": dry_run})
    else:
        note(f"the token {id} of token:{revoked.name} {'would be' if dry_run else 'is'} revoked")
