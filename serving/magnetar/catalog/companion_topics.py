"""Companion topics: topics that clients create for a special purpose alongside a source topic.

A dead letter topic holds the messages that consumers failed to process. A schedule topic holds scheduled messages until
they are due. A reply topic holds the replies to one principal's requests. It has no stored purpose, because its name
identifies it.

Pure: this module does no I/O.
"""

from dataclasses import dataclass, replace

from magnetar.metadata.model.records import (
    NEVER_OFFLOAD,
    Policy,
    RetentionPolicy,
    ShardState,
    TieringPolicy,
    TopicPurpose,
    TopicRecord,
)
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION as SCHEDULE_SUBSCRIPTION
from magnetar.wire.names import principal_digest, schedule_of, split_replies

SCHEDULE_SHARDS_MAX = 16


FOR_DEAD_LETTERS = Policy(keeping=RetentionPolicy(ttl_us=0, quota_bytes=0, expire_subscriptions_us=0))
"""The policy of a new dead letter topic.

Without this policy, the topic could inherit a namespace policy that drops messages before an operator has handled them.
"""

REPLIES_KEPT_US = 600 * 1_000_000

FOR_REPLIES = Policy(
    keeping=RetentionPolicy(retention_us=REPLIES_KEPT_US, retention_bytes=0, ttl_us=REPLIES_KEPT_US),
    tiering=TieringPolicy(offload_after_us=NEVER_OFFLOAD),
)
"""The policy of a new reply topic. Without the TTL, a topic that has no subscription would keep the default's days."""


@dataclass(frozen=True, slots=True)
class Role:
    """The purpose of a companion topic, and the `source` topic that it serves."""

    purpose: TopicPurpose
    source: str


def invalid(topic: str, role: Role) -> str:
    """Returns why a topic with this name cannot have the role and how to fix that, or "" if it can."""
    if role.source == topic:
        return f"a topic cannot be its own dead-letter or schedule topic: choose another name (topic=`{topic}`)"
    if role.purpose is TopicPurpose.SCHEDULE and topic != schedule_of(role.source):
        return f"the schedule topic must be named {schedule_of(role.source)}: use that name (topic=`{topic}`)"
    return ""


def with_role(record: TopicRecord, role: Role) -> TopicRecord:
    policy = FOR_DEAD_LETTERS if role.purpose is TopicPurpose.DEAD_LETTERS else record.policy
    return replace(record, purpose=role.purpose, source=role.source, policy=policy)


def as_replies(record: TopicRecord) -> TopicRecord:
    """Returns a new topic's record with the settings of a reply topic, if it has the name of one."""
    if split_replies(record.topic) is None:
        return record
    return replace(record, policy=replace(FOR_REPLIES, geo=record.policy.geo), hidden_from_patterns=True)


def reserved(topic: str, principal: str) -> str:
    """Returns why the principal must not create a topic with this name, or "" if it may.

    A worker may publish to the reply topics of all callers, but its permission to consume must not create topics.
    """
    replies = split_replies(topic)
    if replies is None or replies[1] == principal_digest(principal):
        return ""
    return f"this name is reserved for the replies of another principal: choose another name (topic=`{topic}`)"


def unrestorable(source: str, topic: str) -> str:
    """Returns why `source` must not be restored under the name `topic`, or "" if it may.

    Only its name keeps a reply topic private.
    """
    if source == topic or not (split_replies(source) or split_replies(topic)):
        return ""
    return (
        "only a reply topic's name keeps its replies private, so a restore cannot give or take such a name: leave out "
        f"--as and --subscription (topic=`{source}` as=`{topic}`)"
    )


def with_dead_letters(record: TopicRecord, role: Role) -> TopicRecord | None:
    """Returns the record of an ordinary topic converted to a dead letter topic, or None if no conversion applies.

    An ordinary topic with the dead letter topic's name may already exist when the first consumer starts, because
    someone inspected it or an operator created it with more shards. The conversion keeps the policy fields that this
    topic has set itself.
    """
    if role.purpose is not TopicPurpose.DEAD_LETTERS or record.purpose is not None or record.deleting:
        return None
    own, usual = record.policy.keeping, FOR_DEAD_LETTERS.keeping
    keeping = replace(
        own,
        ttl_us=usual.ttl_us if own.ttl_us is None else own.ttl_us,
        quota_bytes=usual.quota_bytes if own.quota_bytes is None else own.quota_bytes,
        expire_subscriptions_us=(
            usual.expire_subscriptions_us if own.expire_subscriptions_us is None else own.expire_subscriptions_us
        ),
    )
    return replace(record, purpose=role.purpose, source=role.source, policy=replace(record.policy, keeping=keeping))


def occupied(record: TopicRecord, role: Role) -> str:
    """Returns why the existing topic cannot have the role and how to fix that, or "" if it already has the role.

    Several source topics may share one dead letter topic.
    """
    if record.purpose is role.purpose and (role.purpose is TopicPurpose.DEAD_LETTERS or record.source == role.source):
        return ""
    if role.purpose is TopicPurpose.SCHEDULE:
        return (
            "scheduled messages need a topic with this name, but that topic exists for another purpose: delete it, "
            f"or publish to a topic with another name (topic=`{record.topic}`)"
        )
    return (
        "the topic exists already, and is not for dead letters: choose another dead-letter topic, or convert this "
        f"topic by starting a consumer that has the `admin` permission on it (topic=`{record.topic}`)"
    )


def schedule_shards(source: TopicRecord) -> int:
    """Returns the shard count for a new schedule topic.

    The count is based on the source topic's shard count, so that the schedule topic can handle the same traffic.
    """
    return min(SCHEDULE_SHARDS_MAX, sum(shard.state is ShardState.OPEN for shard in source.shards))
