"""Matches requests with Kafka's stored ACLs. `permissions.py` combines these with the grants.

An ACL allows its operation, and the operations that this one implies in Kafka.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from dataclasses import replace

from magnetar.metadata.model.access_records import AclOperation, AclRecord, ResourceType
from magnetar.node.authorization import Resource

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
    """The stored ACLs of one caller, indexed so that the cost of a decision does not grow with their number."""

    def __init__(self, records: Iterable[AclRecord] = ()) -> None:
        self._literals: dict[tuple[int, str, int], AclRecord] = {}
        self._prefixes: dict[tuple[int, str, int], AclRecord] = {}
        self._first: AclRecord | None = None
        for acl in records:
            if not acl.is_marker:
                self._first = self._first or acl
                self._add(acl, acl)
            if (acl.resource_type, acl.operation) == (ResourceType.CLUSTER, AclOperation.CREATE):
                self._add(replace(acl, resource_type=ResourceType.TOPIC, name=EVERY), acl)
        self._prefix_lengths = sorted({len(name) for _, name, _ in self._prefixes})

    def _add(self, acl: AclRecord, stored: AclRecord) -> None:
        is_wildcard = acl.name == EVERY and not acl.is_prefix
        name = "" if is_wildcard else acl.name
        if acl.resource_type == ResourceType.TOPIC:
            name = f"{acl.namespace}/{name}"
        index = self._prefixes if acl.is_prefix or is_wildcard else self._literals
        for operation in (acl.operation, *_IMPLIED.get(acl.operation, ())):
            index.setdefault((acl.resource_type, name, operation), stored)

    def allowing(self, resource: Resource) -> AclRecord | None:
        """Returns an ACL that allows the operation, or None. For a group in a topic, only the group is considered."""
        operation = resource.operation
        if self._first is None or operation is AclOperation.ANY:
            return self._first
        kind, name = _target(resource)
        prefixed = (self._prefixes.get((kind, name[:length], operation)) for length in self._prefix_lengths)
        return self._literals.get((kind, name, operation)) or next(filter(None, prefixed), None)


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
