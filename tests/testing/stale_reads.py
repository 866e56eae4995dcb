"""Makes the reads of a cluster's metadata store stale."""

from contextlib import asynccontextmanager

import pytest


@asynccontextmanager
async def unseen(cluster, prefix, change):
    """Makes a change, and hides it from reads until the next transaction."""
    store = cluster.store
    past, txn = store.inner.snapshot(), store.txn
    await change
    store.past[prefix] = past

    async def healing(*arguments):
        try:
            return await txn(*arguments)
        finally:
            store.past.clear()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "txn", healing)
        yield
    store.past.clear()
