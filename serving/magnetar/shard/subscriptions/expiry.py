"""Which subscriptions are deleted because they had no consumer for so long. Pure.

1. While a topic's policy lets subscriptions expire, the owners of its shards note in the record of each that has a
   consumer when it was used, about once a day.
2. The owner of the topic's first open shard decides about the others. Time counts from the first note, which it writes:
   a new policy deletes nothing at once.
3. A note may be a day old. So a subscription is deleted up to a day later than the policy says, and never earlier.
4. While the policy lets none expire, nothing is noted. A subscription that is used then loses its old note. Otherwise
   it would seem to be unused once the policy changes back.
"""

from __future__ import annotations

from dataclasses import replace

from magnetar.metadata.model.records import ShardState, SubscriptionRecord, TopicRecord

NOTE_AGE_US = 24 * 3600 * 1_000_000
"""How old a note about a subscription may be that was used until now."""

NOTED_US = NOTE_AGE_US - 3600 * 1_000_000
"""The least time between two notes. The next look, an hour later, is still in time."""


def evaluated(record: SubscriptionRecord, expire_us: int, now_us: int, *, is_used: bool) -> SubscriptionRecord | None:
    """The record as it should be; None: the subscription is deleted.

    `expire_us`: 0 = never. `is_used`: it has a consumer, or had one a moment ago.
    """
    if expire_us == 0:
        return replace(record, used_us=0) if is_used else record
    unused_us = now_us - record.used_us
    if record.used_us == 0 or (is_used and unused_us >= NOTED_US):
        return replace(record, used_us=now_us)
    return None if not is_used and unused_us >= expire_us + NOTE_AGE_US else record


def first_open(topic: TopicRecord) -> int:
    """The shard whose owner decides; 0 = there is none."""
    is_open = [shard for shard in topic.shards if shard.state is ShardState.OPEN]
    return min(is_open, key=lambda shard: shard.first_slot).shard_id if is_open else 0
