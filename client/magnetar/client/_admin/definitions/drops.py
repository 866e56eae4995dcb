"""Decides whether a change can drop messages. `magnetar apply`, the other commands and the console share the rules."""

from datetime import timedelta

from magnetar.client._admin.definitions.keys import POLICY_KEYS
from magnetar.client._admin.results import TopicDescription
from magnetar.runtime.policies import Values

PARTITIONS_RETENTION = timedelta(days=7)
"""The default retention of a topic that was created with partitions."""


def dropping_keys(before: Values, after: Values) -> list[str]:
    """Returns the keys because of which a change of a topic's effective policy can drop messages."""
    stricter = [key for key, one in POLICY_KEYS.items() if one.keeps and one.keeps(after) < one.keeps(before)]
    changed = [key for key, one in POLICY_KEYS.items() if one.keeps and before[key] != after[key]]
    if "cleanup" in changed:  # The default retention applies only without compaction, so it changes too.
        changed = [key for key in changed if key != "retention"]
    # One key can tighten the limit of another. For example, without `retention_bytes`, `retention = 0` keeps nothing.
    return [key for key in stricter if key in changed] or (changed if stricter else [])


def has_messages(topic: TopicDescription) -> bool:
    return any(shard.end_offset > shard.start_offset or not shard.end_known for shard in topic.shards)


def is_at_risk(topic: TopicDescription, key: str) -> bool:
    """Returns whether the topic has something that a stricter value of this key can delete."""
    return has_messages(topic) or (key == "expire_subscriptions" and bool(topic.subscriptions))
