"""Says which of Kafka's ACLs are grants, and which of the others can be stored.

Pure: this module does no I/O.
"""

from magnetar.auth.acls import CLUSTER_NAME, EVERY
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, ResourceType
from magnetar.wire.names import InvalidName, check_name

NAME_LENGTH_MAX = 1_000
ACCESS_IS_OFF = (
    "access control is off, so an ACL would have no effect: first run `magnetar access mode observe`, and `magnetar "
    "access mode enforce` when all ACLs exist"
)

ACL_OF_ACTION: dict[Action, tuple[int, int]] = {
    Action.PRODUCE: (ResourceType.TOPIC, AclOperation.WRITE),
    Action.CONSUME: (ResourceType.TOPIC, AclOperation.READ),
    Action.ADMIN: (ResourceType.TOPIC, AclOperation.ALL),
    Action.VIEW: (ResourceType.CLUSTER, AclOperation.DESCRIBE),
    Action.OPERATE: (ResourceType.CLUSTER, AclOperation.ALL),
}
ACTION_OF_ACL = {acl: action for action, acl in ACL_OF_ACTION.items()}
_OPERATIONS = frozenset(AclOperation) - {AclOperation.NONE, AclOperation.ANY}
_ON_CLUSTER = (
    AclOperation.ALL,
    AclOperation.CREATE,
    AclOperation.DESCRIBE,
    AclOperation.DESCRIBE_CONFIGS,
    AclOperation.IDEMPOTENT_WRITE,
)


class UnsupportedAcl(Exception):
    """An ACL cannot be enforced. The message has the reason and the alternative."""


def check_storable(acl: AclRecord) -> None:
    """Raises UnsupportedAcl or InvalidName unless CreateAcls could have stored this record."""
    check_operation(acl.resource_type, acl.operation)
    check_resource_name(acl.resource_type, acl.name, acl.is_prefix)
    if action := ACTION_OF_ACL.get((acl.resource_type, acl.operation)):
        raise UnsupportedAcl(f"this ACL is a grant: grant the action {action.value} instead")


def check_operation(kind: int, operation: int) -> None:
    if kind not in list(ResourceType):
        raise UnsupportedAcl("only topics, groups, transactional ids and the cluster have ACLs: remove this ACL")
    if operation not in _OPERATIONS:
        raise UnsupportedAcl("the operation is not supported: use one such as READ, WRITE, DESCRIBE or ALL")
    if kind == ResourceType.CLUSTER and operation not in _ON_CLUSTER:
        names = ", ".join(one.name for one in _ON_CLUSTER)
        raise UnsupportedAcl(f"this operation on the cluster cannot be allowed on its own: use one of {names}")


def check_resource_name(kind: ResourceType, name: str, is_prefix: bool) -> None:
    if kind is ResourceType.CLUSTER and (is_prefix or name != CLUSTER_NAME):
        raise InvalidName(f"invalid name of the cluster: use the literal name {CLUSTER_NAME}")
    if kind is ResourceType.TOPIC and (is_prefix or name != EVERY):
        check_name("topic", name)
    if not 0 < len(name) <= NAME_LENGTH_MAX:
        raise InvalidName(f"invalid name in the ACL: use 1 to {NAME_LENGTH_MAX} characters")
