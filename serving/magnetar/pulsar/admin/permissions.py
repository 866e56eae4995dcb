"""The routes for the permissions on a namespace, which are the `produce` and `consume` grants on all of its topics.

The role NAME is the principal `token:NAME`. A user of the identity provider has the role `user:SUBJECT`.
"""

from collections import defaultdict
from dataclasses import replace

from magnetar.metadata.model.access_codec import grant_to_message
from magnetar.metadata.model.access_records import Action, GrantRecord
from magnetar.node.authorization import ANONYMOUS, Resource, Rule
from magnetar.pulsar.admin.call import Call, HttpProblem, unsupported
from magnetar.v1 import access_pb2
from magnetar.wire.names import is_name

_ACTIONS = frozenset({Action.PRODUCE, Action.CONSUME})


async def listing(call: Call) -> dict[str, list[str]]:
    actions: dict[str, set[str]] = defaultdict(set)
    for one in await _grants(call, to_revoke=False):
        role = one.principal.removeprefix("token:")
        actions[role if is_name(role) and role != ANONYMOUS else one.principal] |= {a.value for a in one.actions}
    return {role: sorted(names) for role, names in actions.items()}


async def grant(call: Call) -> None:
    """Replaces the role's actions, as Pulsar does."""
    held, given = await _grants(call, to_revoke=True), call.body(list)
    if not all(name in ("produce", "consume") for name in given):
        raise unsupported("a role can have only the actions produce and consume: leave the others out")
    await _replace(call, held, frozenset(map(Action, given)))


async def revoke(call: Call) -> None:
    await _replace(call, await _grants(call, to_revoke=True), frozenset())


async def _grants(call: Call, *, to_revoke: bool) -> list[GrantRecord]:
    topics = f"{call.namespace}/*"
    call.context.check(Rule.GRANTS, Resource(topics))
    return [
        replace(one, actions=one.actions & _ACTIONS)
        for one in await call.broker.admin.grants.manageable_grants(call.context, to_revoke=to_revoke)
        if one.topics == topics and one.actions & _ACTIONS
    ]


async def _replace(call: Call, held: list[GrantRecord], wanted: frozenset[Action]) -> None:
    principal = _principal_of(call.variables["role"])
    for one in held:
        if one.principal == principal and one.actions - wanted:
            await _change(call, replace(one, actions=one.actions - wanted), is_revoked=True)
    if wanted:
        await _change(call, GrantRecord(principal, f"{call.namespace}/*", wanted), is_revoked=False)


def _principal_of(role: str) -> str:
    if role == ANONYMOUS or role.startswith(("token:", "user:", "group:", "cert:")):
        return role
    if not is_name(role):
        raise HttpProblem("invalid role: use the name of a token, user:SUBJECT, group:NAME or cert:NAME")
    return f"token:{role}"


async def _change(call: Call, changed: GrantRecord, *, is_revoked: bool) -> None:
    request = access_pb2.ChangeGrantRequest(grant=grant_to_message(changed), revoke=is_revoked)
    with call.context.for_method("ChangeGrant").auditing(request):
        await call.broker.admin.grants.change_grant(request, call.context)
