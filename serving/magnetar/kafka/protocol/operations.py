"""Reports a client's permissions as Kafka's authorized operations, which are a bit set of ACL operation codes."""

from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.metadata.model.access_records import AclOperation
from magnetar.node.authorization import Rule

NOT_REQUESTED = -(1 << 31)
"""The value of an authorized operations field that the client did not ask for."""

_ON_GROUPS = AclOperation.READ, AclOperation.DELETE, AclOperation.DESCRIBE
_ON_TOPICS = {
    AclOperation.READ: Rule.CONSUME,
    AclOperation.WRITE: Rule.PRODUCE,
    AclOperation.CREATE: Rule.ADMIN,
    AclOperation.DELETE: Rule.ADMIN,
    AclOperation.ALTER: Rule.ADMIN,
    AclOperation.DESCRIBE: Rule.TOPIC,
    AclOperation.DESCRIBE_CONFIGS: Rule.TOPIC,
    AclOperation.ALTER_CONFIGS: Rule.ADMIN,
}
_ON_CLUSTER = {
    AclOperation.CREATE: Rule.OPERATE,
    AclOperation.ALTER: Rule.OPERATE,
    AclOperation.DESCRIBE: Rule.TOPIC,
    AclOperation.CLUSTER_ACTION: Rule.OPERATE,
    AclOperation.DESCRIBE_CONFIGS: Rule.TOPIC,
    AclOperation.ALTER_CONFIGS: Rule.OPERATE,
    AclOperation.IDEMPOTENT_WRITE: Rule.PRODUCE,
}


def group_operations(connection: KafkaConnection, group: str) -> int:
    """Returns what the client may do with a consumer group."""
    return sum(1 << one for one in _ON_GROUPS if connection.shows_group(group, operation=one))


def topic_operations(connection: KafkaConnection, topic: str) -> int:
    """Returns what the client may do with a topic, which is given as tenant/namespace/topic."""
    return sum(1 << one for one, rule in _ON_TOPICS.items() if connection.has_permission(rule, topic, one))


def cluster_operations(connection: KafkaConnection) -> int:
    """Returns what the client may do with the cluster."""
    return sum(1 << one for one, rule in _ON_CLUSTER.items() if connection.has_permission(rule, operation=one))
