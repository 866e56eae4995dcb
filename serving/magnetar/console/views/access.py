"""The Access page, which lists grants and tokens. It never has the secret of a token.

Pure: this module does no I/O.
"""

from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

from magnetar.console.actions.access import GRANT_COLUMNS, grant_cells
from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    change_path,
    command,
)
from magnetar.console.widgets.paging import Paging
from magnetar.text.access import naming_rule

if TYPE_CHECKING:
    from magnetar.client import AccessGrant, AccessIdentity, AccessToken, KafkaAcl
    from magnetar.console.data.query_cache import Seen

_ACL_COLUMNS = "principal", "operation", "resource", "name", "pattern"
_MODES = {
    "off": "Access control is off, so every client may do everything",
    "observe": "Access control is in observe mode: requests without a grant are logged, but allowed",
    "enforce": "Access control is enforced",
}


def has_permission(identity: AccessIdentity | None, *actions: str) -> bool:
    """Returns whether the user has one of these permissions, so that a page does not poll for what would be denied."""
    if identity is None:
        return False
    if identity.mode != "enforce" or identity.principal.startswith("operator:"):
        return True
    return any(action in grant.actions for grant in identity.grants for action in actions)


def access_page(
    identity: Seen[AccessIdentity],
    grants: Seen[list[AccessGrant]] | None,
    tokens: Seen[list[AccessToken]] | None,
    paging: Paging,
    *,
    may_change: bool,
    acls: Seen[list[KafkaAcl]] | None = None,
) -> Page:
    """Builds the page. `grants`, `tokens` and `acls` are None if the user may not list them."""
    user = identity.value
    if user is None:
        return Page("Access", empty(identity, ""), missing([identity]))
    sections = [Section("Your grants", GRANT_COLUMNS, [grant_cells(one) for one in user.grants])] if user.grants else []
    if user.kafka_acls:
        sections.append(Section("Your Kafka ACLs", _ACL_COLUMNS, [_acl(one) for one in user.kafka_acls]))
    total, action = 0, ["action"] * may_change
    if grants is not None:
        granted = [one for one in grants.value or () if paging.matches(one.principal, one.topics)]
        rows = [(*grant_cells(one), *[_revoke(one)] * may_change) for one in paging.of(granted)]
        sections.append(
            Section("Grants that you manage", (*GRANT_COLUMNS, *action), rows, empty(grants, "No grants found."))
        )
        total = len(granted)
    if acls is not None and acls.value:
        stored = [one for one in acls.value if paging.matches(one.principal, one.name)]
        sections.append(Section("Kafka ACLs", _ACL_COLUMNS, [_acl(one) for one in paging.of(stored)], "No ACLs found."))
        total = max(total, len(stored))
    if tokens is not None:
        issued = [one for one in tokens.value or () if paging.matches(f"token:{one.name}")]
        rows = [_token(one, may_change=may_change) for one in paging.of(issued)]
        none = empty(tokens, "No tokens found. Create one with: magnetar access token create")
        sections.append(Section("Tokens", ("principal", "id", "expires (UTC)", "created by", *action), rows, none))
        total = max(total, len(issued))
    rule = naming_rule(user)
    return Page(
        "Access",
        f"{_MODES.get(user.mode, user.mode)}. You are connected as {user.principal}" + (f"; {rule}" if rule else ""),
        remarks=missing(one for one in (identity, grants, tokens, acls) if one is not None),
        actions=[("Grant permissions", change_path("/access", "grant"))] if may_change and grants else [],
        form=paging.form("principal or topic") if grants else None,
        sections=sections,
        links=paging.links(total),
        command=command("access", "list" if grants else "whoami"),
    )


def _revoke(grant: AccessGrant) -> Cell:
    values = {
        "principal": grant.principal,
        "actions": ",".join(grant.actions),
        "topics": grant.topics,
        "subscriptions": grant.subscriptions,
    }
    return Cell("Revoke", href=f"{change_path('/access', 'revoke')}?{urlencode(values)}", tone="bad")


def _acl(acl: KafkaAcl) -> tuple[Cell, ...]:
    pattern = "prefixed" if acl.prefixed else "literal"
    return tuple(map(Cell, (acl.principal, acl.operation, acl.resource, acl.name, pattern)))


def _token(token: AccessToken, *, may_change: bool) -> tuple[Cell, ...]:
    revoke = Cell("Revoke", href=change_path(f"/access/tokens/{quote(token.id, safe='')}", "revoke"), tone="bad")
    return (
        Cell(f"token:{token.name}"),
        Cell(token.id, is_code=True),
        Cell(f"{token.expires:%Y-%m-%d %H:%M}"),
        Cell(token.created_by),
        *[revoke] * may_change,
    )
