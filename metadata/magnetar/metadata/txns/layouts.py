"""Builds the transactions that change a topic's set of shards.

There are two: `reshard_txn` splits or merges shards, and `retire_txn` deletes a sealed shard. Both compare and write
the topic's record, as topic deletion does. They are therefore totally ordered, and a transaction built on an older
layout can never be applied. Changes to an existing shard are built by `shards.commit_txn`, which compares all of the
shard's records.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from magnetar.metadata.model.codec import encode_ledger, encode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import LedgerRecord, ShardRecord, TopicRecord
from magnetar.metadata.store import (
    COMPARES_MAX,
    OPERATIONS_MAX,
    Compare,
    Operation,
    Put,
    unchanged,
)
from magnetar.metadata.txns.shards import ShardTxn, shard_creation_operations


@dataclass(frozen=True, slots=True)
class LayoutTxn:
    """Compares and operations of one transaction."""

    compares: tuple[Compare, ...]
    operations: tuple[Operation, ...]


@dataclass(frozen=True, slots=True)
class NewShard:
    """A shard created by a split or merge.

    Attributes:
        record: The shard's record.
        ledger: The empty ledger for the shard's first segment, or None if there are not enough bookies for a ledger.
    """

    record: ShardRecord
    ledger: LedgerRecord | None = None

    def creation(self, keyspace: Keyspace) -> ShardTxn:
        """Returns the part of the transaction that creates this shard."""
        assert self.record.owner is not None, (
            "child shards must be created with an owner, so that no other broker claims them"
        )
        compares, operations = shard_creation_operations(keyspace, self.record)
        txn = ShardTxn(self.record, {}, compares, operations)
        if self.ledger is not None:
            ledger_id = self.ledger.ledger_id
            txn.ledgers[ledger_id] = self.ledger
            key = keyspace.shard_ledger(self.record.shard_id, ledger_id)
            txn.replace_record(key, 0, encode_ledger(self.ledger))
            txn.operations += [Put(keyspace.index(bookie, ledger_id), b"") for bookie in sorted(self.ledger.roles())]
        return txn


def reshard_txn(
    keyspace: Keyspace,
    topic_revision: int,
    topic: TopicRecord,
    parents: Iterable[ShardTxn],
    children: Iterable[ShardTxn],
) -> LayoutTxn:
    """Builds the transaction that seals the parent shards and creates the child shards.

    The session of the children's owner must be alive (see `NewShard.creation`). `topic` is the new topic record, and
    `topic_revision` is the revision of the old record.

    Raises:
        ValueError: The transaction is too large.
    """
    key = keyspace.topic(topic.topic)
    compares: list[Compare] = [unchanged(key, topic_revision)]
    operations: list[Operation] = [Put(key, encode_topic(topic))]
    for part in (*parents, *children):
        compares += part.compares
        operations += part.operations
    return _checked(compares, operations)


def retire_txn(keyspace: Keyspace, topic_revision: int, topic: TopicRecord, shard: ShardTxn) -> LayoutTxn:
    """Builds the transaction that deletes a sealed shard with no data left.

    `topic` is the new topic record without the shard, and `shard` is the transaction part that deletes the shard.
    """
    key = keyspace.topic(topic.topic)
    operations = [Put(key, encode_topic(topic)), *shard.operations]
    return _checked([unchanged(key, topic_revision), *shard.compares], operations)


def _checked(compares: Iterable[Compare], operations: Sequence[Operation]) -> LayoutTxn:
    """Removes duplicate compares and checks that the transaction is not too large."""
    distinct = tuple(dict.fromkeys(compares))
    if len(operations) > OPERATIONS_MAX or len(distinct) > COMPARES_MAX:
        raise ValueError(
            f"a change of a layout is too large for one transaction: operations=`{len(operations)}` "
            f"compares=`{len(distinct)}` max=`{OPERATIONS_MAX}`"
        )
    return LayoutTxn(distinct, tuple(operations))
