"""Builds the transactions that seek a whole subscription and that record its progress in a sealed shard.

- Seek: Any broker can move the subscription in all shards of the topic's current layout. Like a split or merge, the
  transaction commits only if the topic's record is unchanged, so seeks and reshards are totally ordered. A shard whose
  `born_epoch` is greater than the subscription's `layout_epoch` was created after the seek.
- Progress (the `Drained` record): The owner of a sealed shard, which is a shard that was split or merged, records what
  the subscription has left to consume. The transaction commits only if the previous `Drained` record and the shard's
  record are unchanged. The shard's record changes when another owner claims the shard. As a result, neither a former
  owner nor a delayed request from the current owner can undo a later write.

Pure: this module does no I/O.
"""

from dataclasses import replace

from magnetar.metadata.model.codec import encode_drained, encode_subscription
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    EPOCHS_SKIPPED,
    Drained,
    ShardRecord,
    StartPosition,
    SubscriptionRecord,
    TopicRecord,
)
from magnetar.metadata.store import Compare, Operation, Put, unchanged

MARKS_KEPT = 32
"""The number of marks (random ids of seek requests) kept in a subscription's record.

The marks ensure that a resent seek request is not applied twice, even after newer seeks.
"""

Txn = tuple[list[Compare], list[Operation]]


def sought(
    record: SubscriptionRecord, topic: TopicRecord, start: StartPosition, mark: bytes, now_us: int
) -> SubscriptionRecord:
    """Returns the subscription's record after a seek of the whole subscription.

    `mark` is a random value shared by all requests for this seek.

    Seeks are numbered by `record.seeks`. A shard's cursor stores the number of the last seek that it applied, and the
    shard ignores any seek whose number is not greater. After a restore from a backup, the record's number is out of
    date, and cursors may have applied higher numbers. Shards would then ignore the next seek. To prevent that, the next
    number is at least a value that is derived from the layout epoch, which each restore increases by EPOCHS_SKIPPED.
    """
    restored_seeks = topic.layout_epoch // EPOCHS_SKIPPED * EPOCHS_SKIPPED
    return replace(
        record,
        start=start,
        layout_epoch=topic.layout_epoch,
        begun_us=now_us,
        seeks=max(record.seeks, restored_seeks) + 1,
        seek_marks=(*record.seek_marks, mark)[-MARKS_KEPT:],
    )


def is_from_before_restore(positions: int, shard: ShardRecord) -> bool:
    """Returns whether the shard was restored from a backup after a consumer received this value of `positions`.

    The value includes the shard's `offset_reuses`, to which such a restore adds a multiple of EPOCHS_SKIPPED.
    """
    return positions // EPOCHS_SKIPPED < shard.offset_reuses // EPOCHS_SKIPPED


def seek_txn(keyspace: Keyspace, subscription_revision: int, topic_revision: int, record: SubscriptionRecord) -> Txn:
    """Builds the transaction that stores the new `record`, given the revisions of the records it was derived from."""
    key = keyspace.subscription(record.topic, record.name)
    compares = [unchanged(key, subscription_revision), unchanged(keyspace.topic(record.topic), topic_revision)]
    return compares, [Put(key, encode_subscription(record))]


def drained_txn(
    keyspace: Keyspace,
    shard_id: int,
    subscription_id: int,
    shard_revision: int,
    drained_revision: int,
    drained: Drained,
) -> Txn:
    """Builds the transaction that records a subscription's progress in a sealed shard.

    `drained_revision` is the revision of the record being replaced, or 0 if there is none.
    """
    key = keyspace.drained(shard_id, subscription_id)
    compares = [unchanged(keyspace.shard(shard_id), shard_revision), unchanged(key, drained_revision)]
    return compares, [Put(key, encode_drained(drained))]
