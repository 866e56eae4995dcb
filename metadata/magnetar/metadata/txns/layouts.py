"""The transactions that change which shards a topic has. Pure.

Both compare and write the topic's record, as its deletion does. So they have one order, and a transaction that was
built on an older layout can never be applied. What they do to an existing shard is built by `shard_txns.commit_txn`,
which compares all of its records.
"""

from __future__ import annotations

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
    """A shard that a cut creates. `ledger`: empty, its first segment; None if there are not enough bookies for one."""

    record: ShardRecord
    ledger: LedgerRecord | None = None

    def creation(self, keyspace: Keyspace) -> ShardTxn:
        """Its part of the transaction."""
        assert self.record.owner is not None, "children are born with an owner: no other broker claims them"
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
    """Seals the parents and creates the children, whose owner's session must be alive (`NewShard.creation`).

    `topic` is the new record, `topic_revision` that of the old one. Raises ValueError if it is too large.
    """
    key = keyspace.topic(topic.topic)
    compares: list[Compare] = [unchanged(key, topic_revision)]
    operations: list[Operation] = [Put(key, encode_topic(topic))]
    for part in (*parents, *children):
        compares += part.compares
        operations += part.operations
    return _checked(compares, operations)


def retire_txn(keyspace: Keyspace, topic_revision: int, topic: TopicRecord, shard: ShardTxn) -> LayoutTxn:
    """Deletes a sealed shard in which nothing is left. `topic`: the new record, without it; `shard`: its deletion."""
    key = keyspace.topic(topic.topic)
    operations = [Put(key, encode_topic(topic)), *shard.operations]
    return _checked([unchanged(key, topic_revision), *shard.compares], operations)


def _checked(compares: Iterable[Compare], operations: Sequence[Operation]) -> LayoutTxn:
    """Equal compares are sent once."""
    distinct = tuple(dict.fromkeys(compares))
    if len(operations) > OPERATIONS_MAX or len(distinct) > COMPARES_MAX:
        raise ValueError(
            f"a change of a layout is too large for one transaction: operations=`{len(operations)}` "
            f"compares=`{len(distinct)}` max=`{OPERATIONS_MAX}`"
        )
    return LayoutTxn(distinct, tuple(operations))
