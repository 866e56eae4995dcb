"""Decides the requests of Kafka clients from a principal's grants and its stored ACLs.

1. READ, WRITE and ALL on topics are grants. The stored ACLs are the others, and allow only Kafka's requests.
2. An ACL allows its operation, and the operations that this one implies in Kafka.
3. A principal without ACLs for groups or transactional ids may use those as far as its grants on topics allow.
4. Its first such ACL makes the principal *restricted*. It then needs an ACL for each transactional id, and for each
   group that no grant names as its subscription. The deletion of such an ACL leaves a marker, which keeps the principal
   restricted, so a deletion never widens access.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from magnetar.auth.grants import allowing
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord, ResourceType
from magnetar.node.authorization import Resource, Rule

EVERY = "*"
CLUSTER_NAME = "kafka-cluster"

_IMPLIED: dict[int, Iterable[int]] = {
    AclOperation.ALL: AclOperation,
    AclOperation.READ: [AclOperation.DESCRIBE],
    AclOperation.WRITE: [AclOperation.DESCRIBE],
    AclOperation.DELETE: [AclOperation.DESCRIBE],
    AclOperation.ALTER: [AclOperation.DESCRIBE],
    AclOperation.ALTER_CONFIGS: [AclOperation.DESCRIBE_CONFIGS],
}


class PrincipalAcls:
    """The stored ACLs of one principal, indexed so that the cost of a decision does not grow with their number."""

    def __init__(self, records: Iterable[AclRecord] = ()) -> None:
        self.is_restricted = False
        self._literals: dict[tuple[int, str], set[int]] = defaultdict(set)
        self._prefixes: dict[tuple[int, str], set[int]] = defaultdict(set)
        for acl in records:
            self.is_restricted |= acl.restricts
            if not acl.is_marker:
                self._add(acl)
            if (acl.resource_type, acl.operation) == (ResourceType.CLUSTER, AclOperation.CREATE):
                self._add(replace(acl, resource_type=ResourceType.TOPIC, name=EVERY))
        self._prefix_lengths = {len(name) for _, name in self._prefixes}

    def _add(self, acl: AclRecord) -> None:
        is_wildcard = acl.name == EVERY and not acl.is_prefix
        name = "" if is_wildcard else acl.name
        if acl.resource_type == ResourceType.TOPIC:
            name = f"{acl.namespace}/{name}"
        index = self._prefixes if acl.is_prefix or is_wildcard else self._literals
        index[acl.resource_type, name].update([acl.operation], _IMPLIED.get(acl.operation, ()))

    def allow(self, resource: Resource) -> bool:
        """Returns whether an ACL allows the operation. For a group in a topic, only the group is considered."""
        operation = resource.operation
        if not (self._literals or self._prefixes):
            return False
        kind, name = _target(resource)
        return (
            operation is AclOperation.ANY
            or operation in self._literals.get((kind, name), ())
            or any(operation in self._prefixes.get((kind, name[:length]), ()) for length in self._prefix_lengths)
        )


def is_allowed(grants: Sequence[GrantRecord], acls: PrincipalAcls, rule: Rule, resource: Resource) -> bool:
    """Decides a request that needs either a grant for `rule`, or an ACL for the operation in `resource`."""
    if resource.transactional_id:
        of_all_ids = Rule.VIEW if resource.operation is AclOperation.DESCRIBE else Rule.OPERATE
        rules = [of_all_ids] if acls.is_restricted else [rule, of_all_ids]
        return acls.allow(resource) or any(allowing(grants, one, None) for one in rules)
    if resource.subscription and acls.is_restricted:
        return _allows_group(grants, acls, resource)
    return allowing(grants, rule, resource) is not None or acls.allow(resource)


def _allows_group(grants: Sequence[GrantRecord], acls: PrincipalAcls, resource: Resource) -> bool:
    """Decides about a group of a restricted principal, or about the group's offsets if `resource` has a topic."""
    if not acls.allow(resource):
        named = (replace(one, actions=one.actions & {Action.CONSUME}) for one in grants if one.subscriptions != EVERY)
        return allowing(named, Rule.CONSUME, resource) is not None
    if not resource.topic:
        return True
    if resource.operation is AclOperation.DESCRIBE:
        return is_allowed(grants, acls, Rule.TOPIC, Resource(resource.topic, operation=AclOperation.DESCRIBE))
    return allowing(grants, Rule.CONSUME, Resource(resource.topic)) is not None


def marker_of(principal: str) -> AclRecord:
    """Returns the record that keeps a principal restricted, and allows nothing."""
    return AclRecord(principal, "", ResourceType.GROUP, "", False, AclOperation.NONE)


def missing_acl_message(principal: str, resource: Resource) -> str:
    """Returns the error message for a restricted principal that lacks the ACL for a group or a transactional id."""
    kind, name = _target(resource)
    return (
        f"{principal} needs an ACL for each group and transactional id: an administrator can allow "
        f"{resource.operation.name} with kafka-acls ({kind.name.lower()}=`{ascii(name[:255])[1:-1]}`)"
    )


def _target(resource: Resource) -> tuple[ResourceType, str]:
    if resource.transactional_id:
        return ResourceType.TRANSACTIONAL_ID, resource.transactional_id
    if resource.subscription:
        return ResourceType.GROUP, resource.subscription
    return (ResourceType.TOPIC, resource.topic) if resource.topic else (ResourceType.CLUSTER, CLUSTER_NAME)
