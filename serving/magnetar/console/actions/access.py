"""Console actions for access control: grant and revoke permissions, and revoke a token."""

from functools import partial
from typing import cast

from magnetar.client import AccessGrant, Client
from magnetar.client._tooling.admin import AccessAction, collecting_warnings
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import (
    Cell,
    Section,
    command,
)
from magnetar.text.format import number_of

GRANT_COLUMNS = ("principal", "permissions", "topics", "subscriptions", "granted by")

_BACK = ("Access", "/access")
_FIELDS = (
    FormField("principal", "principal", hint="token:NAME, user:SUBJECT, group:NAME, cert:NAME or anonymous"),
    FormField("actions", "permissions", hint="any of produce, consume, admin, view, operate"),
    FormField("topics", "topics", hint="a topic, or a pattern such as shop/eu/*"),
    FormField("subscriptions", "subscriptions", "*", hint="the subscriptions to which consume applies"),
)


def grant_cells(grant: AccessGrant) -> tuple[Cell, ...]:
    return (
        Cell(grant.principal),
        Cell(", ".join(grant.actions)),
        Cell(grant.topics, is_code=True),
        Cell(grant.subscriptions, is_code=True),
        Cell(grant.granted_by),
    )


def grant_changes(client: Client) -> Changes:
    async def run(verb: str, values: Values, dry_run: bool) -> Outcome:
        principal, listed, topics, subscriptions = (values.get(field.name, "").strip() for field in _FIELDS)
        actions = cast("list[AccessAction]", listed.replace(",", " ").split())
        if not (principal and actions and topics and subscriptions):  # To `revoke`, an empty value means "all".
            raise ValueError("fill in the principal, the permissions, the topics and the subscriptions")
        change = client.admin.access.grant if verb == "grant" else client.admin.access.revoke
        with collecting_warnings() as warnings:
            grants = await change(principal, topics, actions, subscriptions=subscriptions, dry_run=dry_run)
        return Outcome(
            f"{principal} {'would have' if dry_run else 'now has'} {number_of(len(grants), 'grant')}",
            f"{verb.capitalize()} permissions",
            [Section("", GRANT_COLUMNS, [grant_cells(one) for one in grants])] if grants else [],
            notes(warnings),
            command=command("access", verb, principal, ",".join(actions), topics, "--subscription", subscriptions),
        )

    return {
        verb: PageChange(f"{verb.capitalize()} permissions", partial(run, verb), _BACK, _FIELDS)
        for verb in ("grant", "revoke")
    }


def token_changes(client: Client, id: str) -> Changes:
    async def revoke(_values: Values, dry_run: bool) -> Outcome:
        with collecting_warnings() as warnings:
            token = await client.admin.access.tokens.revoke(id, dry_run=dry_run)
        text = f"This token of {token.name} {'would be' if dry_run else 'was'} revoked, which disconnects its clients"
        return Outcome(text, "Revoke token", remarks=notes(warnings), command=command("access", "token", "revoke", id))

    return {"revoke": PageChange(f"Revoke token {id}", revoke, _BACK, typed=id)}
