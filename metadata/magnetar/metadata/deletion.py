"""Handles deletions for which the metadata store does not respond in time."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from magnetar.metadata.store import MetadataStore, MetadataUnavailable


@asynccontextmanager
async def deleting(store: MetadataStore, key: str, revision: int) -> AsyncIterator[None]:
    """Wraps the transaction that deletes `key`, and suppresses MetadataUnavailable if a new read shows the key is gone.

    Otherwise the caller would retry a deletion that succeeded, and get an error saying that there is nothing to delete.

    Args:
        revision: A revision at which the key existed. A stale read from before it proves nothing.
    """
    try:
        yield
    except MetadataUnavailable:
        found = await store.range(key, limit=1)
        if found.revision <= revision or any(item.key == key for item in found.items):
            raise
