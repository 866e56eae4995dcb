"""Comparing with the present state of the store.

A read may be stale, and so may a transaction without a write, which is answered like a read. One that writes goes
through the store's log, even if it only deletes a key that never exists: that of ledger 0.
"""

from __future__ import annotations

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, Delete, MetadataStore, TxnResult


async def compare_with_present(store: MetadataStore, keyspace: Keyspace, *compares: Compare) -> TxnResult:
    """Whether all of them hold now, and the present revision. It changes nothing. Raises MetadataUnavailable."""
    return await store.txn(compares, [Delete(keyspace.ledger(0))])
