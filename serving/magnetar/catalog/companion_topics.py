"""Topics that clients create for a purpose, beside the topic that they serve: the source. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from magnetar.metadata.model.records import Policy, RetentionPolicy, ShardState, TopicPurpose, TopicRecord
from magnetar.wire.names import schedule_of

SCHEDULE_SHARDS_MAX = 16
SCHEDULE_SUBSCRIPTION = "schedule"
"""The only one of a schedule. It is created with it."""


FOR_DEAD_LETTERS = Policy(keeping=RetentionPolicy(ttl_us=0, quota_bytes=0, expire_subscriptions_us=0))
"""The policy of a new dead letter topic. Else a rule of its namespace would drop messages that wait for a person."""


@dataclass(frozen=True, slots=True)
class Role:
    """What a topic is for. `source`: the topic that it serves."""

    purpose: TopicPurpose
    source: str


def invalid(topic: str, role: Role) -> str:
    """Why no topic of this name can have the role, with the remedy; "" if it can."""
    if role.source == topic:
        return f"a topic cannot serve itself: choose another name topic=`{topic}`"
    if role.purpose is TopicPurpose.SCHEDULE and topic != schedule_of(role.source):
        return f"the schedule of a topic must be named {schedule_of(role.source)}: use that name topic=`{topic}`"
    return ""


def with_role(record: TopicRecord, role: Role) -> TopicRecord:
    policy = FOR_DEAD_LETTERS if role.purpose is TopicPurpose.DEAD_LETTERS else record.policy
    return replace(record, purpose=role.purpose, source=role.source, policy=policy)


def with_dead_letters(record: TopicRecord, role: Role) -> TopicRecord | None:
    """An ordinary topic as one for dead letters, with its own policy where it has one; None: it stays what it is.

    A look at the topic, or an operator who wanted more shards, may have created it before its first consumer.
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
    """Why the existing topic cannot have the role, with the remedy; "" if it has it.

    Several topics may send their dead letters to one.
    """
    if record.purpose is role.purpose and (role.purpose is TopicPurpose.DEAD_LETTERS or record.source == role.source):
        return ""
    if role.purpose is TopicPurpose.SCHEDULE:
        return (
            "messages with a due time are kept in a topic of this name, but it exists for something else: delete it, "
            f"or publish to a topic with another name topic=`{record.topic}`"
        )
    return (
        "the topic exists already, and is not for dead letters: choose another one, or first start a consumer that may "
        f"`admin` this topic topic=`{record.topic}`"
    )


def schedule_shards(source: TopicRecord) -> int:
    """A new schedule has as many shards as the topic that it feeds, so that it is as fast."""
    return min(SCHEDULE_SHARDS_MAX, sum(shard.state is ShardState.OPEN for shard in source.shards))
