"""Compares the grants that two clusters have on a namespace. Grants and tokens are not replicated.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable

from magnetar.auth.grants import part_covers
from magnetar.metadata.model.access_records import OF_THE_CLUSTER, AclRecord, Action, GrantRecord

GRANTS_MAX = 5_000
"""The maximum number of permissions that are compared."""

DIFFERENCES_MAX = 50


def permissions_in(
    namespace: str,
    grants: Iterable[GrantRecord],
    acls: Collection[AclRecord] = (),
    *,
    requires_group_acls: bool = False,
) -> list[str]:
    """Describes each permission that applications have on topics of the namespace, in sorted order."""
    found = {
        f"{acl.principal} has the ACL {acl.operation.name} on {acl.resource_type.name} {acl.pattern!a}"
        for acl in acls
        if acl.namespace == namespace
    }
    if requires_group_acls:
        found.add("group ACLs are required")
    restricted = {acl.principal for acl in acls if acl.restricts}
    for grant in grants:
        if all(map(part_covers, grant.topics.split("/"), namespace.split("/"))):
            topics = f"{namespace}/{grant.topics.rpartition('/')[2]}"
            if grant.principal in restricted:
                found.add(f"{grant.principal} needs ACLs for groups and transactional ids")
            for action in grant.actions - OF_THE_CLUSTER - {Action.REPLICATE}:
                only = f" for {grant.subscriptions}" if action is Action.CONSUME and grant.subscriptions != "*" else ""
                found.add(f"{grant.principal} has {action.value} on {topics}{only}")
    return sorted(found)[:GRANTS_MAX]


def differences(own: Iterable[str], of_peer: Iterable[str], peer: str) -> list[str]:
    """Returns a warning for each permission that only one of the clusters has."""
    here, there = set(own), set(of_peer)
    found = [f"{one} here, but not at {peer}" for one in sorted(here - there)]
    found += [f"{one} at {peer}, but not here" for one in sorted(there - here)]
    more = [f"{len(found) - DIFFERENCES_MAX} more permissions differ"] if len(found) > DIFFERENCES_MAX else []
    return found[:DIFFERENCES_MAX] + more
