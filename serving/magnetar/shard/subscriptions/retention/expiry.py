"""Decides which subscriptions are deleted because they have had no consumer for too long.

1. While a topic's policy lets subscriptions expire, the owners of its shards write a last-used timestamp about once a
   day into the record of each subscription that has a consumer.
2. The owner of the topic's first unsealed shard deletes the subscriptions that have expired. That owner also gives a
   timestamp to each subscription that has none, and idle time counts only from then. Turning on expiry therefore
   deletes nothing immediately.
3. A timestamp may be up to a day old. A subscription is therefore deleted up to a day later than the policy specifies,
   and never earlier.
4. While the policy does not let subscriptions expire, no timestamps are written. A subscription that is used during
   that time has its old timestamp cleared. Otherwise it would appear unused if expiry were turned on again.
5. A paused subscription has no timestamp, because its workers are often stopped for the pause. Its idle time counts
   from the end of the pause.

Pure: this module does no I/O.
"""

from dataclasses import replace

from magnetar.metadata.model.records import ShardState, SubscriptionRecord, TopicRecord

NOTE_AGE_US = 24 * 3600 * 1_000_000
"""Maximum age of the last-used timestamp of a subscription that is still in use."""

NOTED_US = NOTE_AGE_US - 3600 * 1_000_000
"""Minimum time between two timestamp updates.

It is less than NOTE_AGE_US, so that an hourly check renews the timestamp before it reaches that age.
"""


def evaluated(record: SubscriptionRecord, expire_us: int, now_us: int, *, is_used: bool) -> SubscriptionRecord | None:
    """Returns the record as it should be stored, or None if the subscription should be deleted.

    Args:
        expire_us: The idle time after which a subscription expires, or 0 for never.
        is_used: Whether the subscription has a consumer or had one very recently.
    """
    if record.controls.is_paused(now_us):
        return replace(record, used_us=0)
    if expire_us == 0:
        return replace(record, used_us=0) if is_used else record
    unused_us = now_us - record.used_us
    if record.used_us == 0 or (is_used and unused_us >= NOTED_US):
        return replace(record, used_us=now_us)
    return None if not is_used and unused_us >= expire_us + NOTE_AGE_US else record


def first_open(topic: TopicRecord) -> int:
    """Returns the ID of the first open shard, whose owner decides about expiry, or 0 if there is none."""
    is_open = [shard for shard in topic.shards if shard.state is ShardState.OPEN]
    return min(is_open, key=lambda shard: shard.first_slot).shard_id if is_open else 0
