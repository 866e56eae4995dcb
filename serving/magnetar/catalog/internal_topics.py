"""Internal topics, in which brokers store key-value tables, as Kafka does in `__consumer_offsets`.

The names of these topics contain `~`, which is not valid in a client's request, so clients cannot refer to them. Each
topic has one subscription, which retains the messages that the tables still need.

Pure: this module does no I/O.
"""

from dataclasses import replace

from magnetar.metadata.model.records import (
    AutoScaling,
    Policy,
    QuotaAction,
    RetentionPolicy,
    ScalingPolicy,
    TopicRecord,
)

KAFKA_GROUPS = "~magnetar/kafka/groups"
"""The consumer groups of Kafka clients."""

KAFKA_GROUP_SHARDS = 16
"""The number of shards of KAFKA_GROUPS. It never changes."""

OFFSETS_VIEW = "__consumer_offsets"
"""The name under which Kafka clients can read the commits in KAFKA_GROUPS."""

TRANSACTION_IDS = "~magnetar/transactions/ids"
"""The records of transaction coordinators."""

TABLE_SUBSCRIPTION = "table"

_POLICY = Policy(
    ScalingPolicy(AutoScaling.OFF),
    RetentionPolicy(
        retention_us=0,
        retention_bytes=0,
        ttl_us=0,
        quota_bytes=0,
        quota_action=QuotaAction.WAIT,
        expire_subscriptions_us=0,
    ),
)
"""The policy of internal topics.

Without this policy, they could inherit a cluster-wide policy that drops messages that a table needs.
"""


def is_internal(topic: str) -> bool:
    return topic.startswith("~")


def as_internal(record: TopicRecord) -> TopicRecord:
    """Returns the record of a new internal topic.

    Its shards never split or merge, because each shard stores a separate table.
    """
    return replace(record, partitions=len(record.shards), policy=_POLICY)
