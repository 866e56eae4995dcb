"""The transactions that seek a subscription as a whole, and that record how far it is in a sealed shard. Pure.

- Seek: any broker moves the subscription, in all shards of the topic's present layout. It compares the topic's
  record, as a cut does, so that the two have one order: a shard whose `born_epoch` is above the subscription's
  `layout_epoch` was created later.
- Drained: the owner of a sealed shard records what is left. It compares the shard's record, which the claim of another
  owner changes, and the record that it replaces. So neither a replaced owner nor a late request of this one can undo
  what was written since.
"""

from __future__ import annotations

from dataclasses import replace

from magnetar.metadata.model.codec import encode_drained, encode_subscription
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    EPOCHS_SKIPPED,
    IDS_SKIPPED,
    Drained,
    StartPosition,
    SubscriptionRecord,
    TopicRecord,
)
from magnetar.metadata.store import Compare, Operation, Put, unchanged

MARKS_KEPT = 32
"""Marks of seeks in a subscription's record. A request that is sent again, even after newer seeks, repeats nothing."""

Txn = tuple[list[Compare], list[Operation]]


def sought(
    record: SubscriptionRecord, topic: TopicRecord, start: StartPosition, mark: bytes, now_us: int
) -> SubscriptionRecord:
    """The record after a seek of the whole subscription. `mark`: random, the same for all requests of this seek.

    Shards ignore a number that is not above that of their cursors. These may have applied seeks that the record lacks,
    because it was restored from a backup. So a seek then begins at a number that follows from the layout's epoch, which
    each restore raises by EPOCHS_SKIPPED.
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


def is_from_before_restore(subscription_id: int, topic: TopicRecord) -> bool:
    """Whether the topic was restored from a backup since a subscription got this id.

    A restore raises the layout's epoch and the counter of ids by as many steps.
    """
    return subscription_id < topic.layout_epoch // EPOCHS_SKIPPED * IDS_SKIPPED


def seek_txn(keyspace: Keyspace, subscription_revision: int, topic_revision: int, record: SubscriptionRecord) -> Txn:
    """`record` is the new one; the revisions are those of the records from which it was made."""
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
    """`drained_revision`: of the record that it replaces; 0 = there is none."""
    key = keyspace.drained(shard_id, subscription_id)
    compares = [unchanged(keyspace.shard(shard_id), shard_revision), unchanged(key, drained_revision)]
    return compares, [Put(key, encode_drained(drained))]
