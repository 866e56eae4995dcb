"""Evaluates compares against the current state of the store.

A read may be stale, and so may a transaction without a write, which is served like a read. A transaction that writes
goes through the store's log, even if it only deletes a key that never exists. This module deletes the key of ledger 0.
"""

from __future__ import annotations

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, Delete, MetadataStore, TxnResult


async def compare_with_present(store: MetadataStore, keyspace: Keyspace, *compares: Compare) -> TxnResult:
    """Returns whether all compares currently hold, and the current revision, without changing anything.

    Raises MetadataUnavailable.
    """
    return await store.txn(compares, [Delete(keyspace.ledger(0))])
