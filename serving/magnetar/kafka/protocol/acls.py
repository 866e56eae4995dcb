"""Converts between Kafka's ACLs and the records that store them.

1. Each action of a grant is one ACL: `produce`, `consume` and `admin` are WRITE, READ and ALL on a topic, and `view`
   and `operate` are DESCRIBE and ALL on the cluster.
2. The other allowing ACLs are stored as they are, and `auth/acls.py` enforces them.
3. An ACL that cannot be enforced is rejected.

Pure: this module does no I/O.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from magnetar.auth.acl_validation import (
    ACL_OF_ACTION,
    ACTION_OF_ACL,
    UnsupportedAcl,
    check_operation,
    check_resource_name,
)
from magnetar.auth.acls import CLUSTER_NAME, EVERY
from magnetar.auth.grants import ALL_TOPICS, topics_cover
from magnetar.kafka.protocol.apis import Message
from magnetar.kafka.protocol.principals import principal_of, user_of
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord, ResourceType

ANY = 1
"""In a filter, the code that matches every resource type, pattern type, operation or permission type."""
ALLOW = 3
USER = "User:"


class PatternType(IntEnum):
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class Acl(NamedTuple):
    """An ACL that allows an operation from every host. The fields have their names in Kafka's messages."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    operation: int

    def message(self) -> Message:
        return self._asdict() | {"host": EVERY, "permission_type": ALLOW}


def record_of(creation: Message, namespace: str) -> GrantRecord | AclRecord:
    """Returns the record for an ACL of a CreateAcls request. Raises UnsupportedAcl or InvalidName."""
    _check_enforceable(creation)
    kind, operation = ResourceType(creation["resource_type"]), AclOperation(creation["operation"])
    principal, name = principal_of(creation["principal"].removeprefix(USER)), creation["resource_name"]
    is_prefix = creation.get("resource_pattern_type") == PatternType.PREFIXED
    check_resource_name(kind, name, is_prefix)
    acl = AclRecord(principal, namespace, kind, name, is_prefix, operation)
    if (action := ACTION_OF_ACL.get((kind, operation))) is None:
        return acl
    topics = ALL_TOPICS if kind is ResourceType.CLUSTER else f"{namespace}/{acl.pattern}"
    return GrantRecord(principal, topics, frozenset({action}))


def _check_enforceable(creation: Message) -> None:
    if creation["permission_type"] != ALLOW:
        raise UnsupportedAcl("grants can only allow, and everything else is denied: use the permission type ALLOW")
    if creation["host"] != EVERY:
        raise UnsupportedAcl("grants apply to all hosts: use the host *")
    check_operation(creation["resource_type"], creation["operation"])
    if not creation["principal"].startswith(USER):
        raise UnsupportedAcl(f"only users can have ACLs: write the principal as {USER}NAME")
    # Version 0 has no pattern type, and all of its names are literal.
    if creation.get("resource_pattern_type") not in (None, PatternType.LITERAL, PatternType.PREFIXED):
        raise UnsupportedAcl("the pattern type of a new ACL is invalid: use LITERAL or PREFIXED")


def acl_of(record: AclRecord, namespace: str) -> Acl | None:
    """Returns the ACL that a record stores, or None if the record allows the clients of this namespace nothing."""
    if record.is_marker or (record.resource_type is ResourceType.TOPIC and record.namespace != namespace):
        return None
    pattern_type = PatternType.PREFIXED if record.is_prefix else PatternType.LITERAL
    return Acl(record.resource_type, record.name, pattern_type, USER + user_of(record.principal), record.operation)


def acls_of(grant: GrantRecord, namespace: str) -> Iterator[tuple[Acl, Action]]:
    """Yields an ACL for each action of the grant that applies to the cluster or to topics of the namespace."""
    user, name = USER + user_of(grant.principal), grant.topics.rpartition("/")[2]
    is_prefix = name.endswith(EVERY) and name != EVERY
    for action, (resource_type, operation) in ACL_OF_ACTION.items():
        if action not in grant.actions:
            continue
        if resource_type == ResourceType.CLUSTER:
            yield Acl(resource_type, CLUSTER_NAME, PatternType.LITERAL, user, operation), action
        elif topics_cover(grant.topics, f"{namespace}/{name}"):
            pattern_type = PatternType.PREFIXED if is_prefix else PatternType.LITERAL
            yield Acl(resource_type, name[:-1] if is_prefix else name, pattern_type, user, operation), action


def matches(acl_filter: Message, acl: Acl) -> bool:
    """Returns whether the filter of a DescribeAcls or DeleteAcls request selects the ACL."""
    return (
        acl_filter["resource_type_filter"] in (ANY, acl.resource_type)
        and acl_filter["principal_filter"] in (None, acl.principal)
        and acl_filter["host_filter"] in (None, EVERY)
        and acl_filter["operation"] in (ANY, acl.operation)
        and acl_filter["permission_type"] in (ANY, ALLOW)
        and _matches_name(
            acl_filter["resource_name_filter"], acl_filter.get("pattern_type_filter", PatternType.LITERAL), acl
        )
    )


def _matches_name(name: str | None, pattern_type: int, acl: Acl) -> bool:
    """MATCH selects all ACLs that apply to the named resource. The other types select ACLs with exactly this name."""
    if pattern_type != PatternType.MATCH:
        return pattern_type in (ANY, acl.pattern_type) and name in (None, acl.resource_name)
    if name is None:
        return True
    if acl.pattern_type == PatternType.PREFIXED:
        return name.startswith(acl.resource_name)
    return acl.resource_name in (name, EVERY)
