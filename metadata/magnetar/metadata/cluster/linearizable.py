"""Evaluates compares against the current state of the store.

A read may be stale, and so may a transaction without a write, which is served like a read. A transaction that writes
goes through the store's replicated log and is never stale, even if the write has no effect. This module therefore adds
such a write to the compares: it deletes the key of ledger 0, which never exists.
"""

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, Delete, KeyValue, MetadataStore, MetadataUnavailable, TxnResult, unchanged

READS_MAX = 5


async def compare_with_present(store: MetadataStore, keyspace: Keyspace, *compares: Compare) -> TxnResult:
    """Returns whether all compares currently hold, and the current revision, without changing anything.

    Raises MetadataUnavailable.
    """
    return await store.txn(compares, [Delete(keyspace.ledger(0))])


async def read_present(store: MetadataStore, keyspace: Keyspace, key: str) -> KeyValue | None:
    """Reads a key, and confirms that the result is not stale. Raises MetadataUnavailable."""
    for _ in range(READS_MAX):
        found = await store.get(key)
        if (await compare_with_present(store, keyspace, unchanged(key, found.mod_revision if found else 0))).succeeded:
            return found
    raise MetadataUnavailable(f"the metadata store keeps responding with old data: key=`{key}`")
