"""Reports a client's permissions as Kafka's authorized operations, which are a bit set of ACL operation codes."""

from __future__ import annotations

from enum import IntFlag

from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.node.authorization import Rule

NOT_REQUESTED = -(1 << 31)
"""The value of an authorized operations field that the client did not ask for."""


class Operation(IntFlag):
    """Kafka's ACL operations as flags. The operation with code n is bit n."""

    READ = 1 << 3
    WRITE = 1 << 4
    CREATE = 1 << 5
    DELETE = 1 << 6
    ALTER = 1 << 7
    DESCRIBE = 1 << 8
    CLUSTER_ACTION = 1 << 9
    DESCRIBE_CONFIGS = 1 << 10
    ALTER_CONFIGS = 1 << 11
    IDEMPOTENT_WRITE = 1 << 12


GROUP_OPERATIONS = int(Operation.READ | Operation.DELETE | Operation.DESCRIBE)
"""The operations on a group that a client may see. All of them require the same permission."""

_ON_TOPICS = {
    Rule.TOPIC: Operation.DESCRIBE | Operation.DESCRIBE_CONFIGS,
    Rule.CONSUME: Operation.READ,
    Rule.PRODUCE: Operation.WRITE,
    Rule.ADMIN: Operation.CREATE | Operation.DELETE | Operation.ALTER | Operation.ALTER_CONFIGS,
}
_ON_CLUSTER = {
    Rule.TOPIC: Operation.DESCRIBE | Operation.DESCRIBE_CONFIGS,
    Rule.PRODUCE: Operation.IDEMPOTENT_WRITE,
    Rule.OPERATE: Operation.CREATE | Operation.ALTER | Operation.ALTER_CONFIGS | Operation.CLUSTER_ACTION,
}


def topic_operations(connection: KafkaConnection, topic: str) -> int:
    """Returns what the client may do with a topic, which is given as tenant/namespace/topic."""
    return sum(int(bits) for rule, bits in _ON_TOPICS.items() if connection.has_permission(rule, topic))


def cluster_operations(connection: KafkaConnection) -> int:
    """Returns what the client may do with the cluster."""
    return sum(int(bits) for rule, bits in _ON_CLUSTER.items() if connection.has_permission(rule))
