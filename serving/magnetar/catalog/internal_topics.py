"""Topics in which brokers keep tables of their own. Pure.

No client can name them, because no name has a `~`. Each has one subscription, which holds what the tables still need.
"""

from __future__ import annotations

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
"""Otherwise a rule for the whole cluster would drop what a table needs."""


def is_internal(topic: str) -> bool:
    return topic.startswith("~")


def as_internal(record: TopicRecord) -> TopicRecord:
    """The record of a new topic. Its shards never split or merge: a table belongs to one."""
    return replace(record, partitions=len(record.shards), policy=_POLICY)
