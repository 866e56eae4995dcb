"""Handles deletions for which the metadata store does not respond in time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from magnetar.metadata.store import MetadataStore, MetadataUnavailable


@asynccontextmanager
async def deleting(store: MetadataStore, key: str) -> AsyncIterator[None]:
    """Wraps the transaction that deletes `key`, and suppresses MetadataUnavailable if a new read shows the key is gone.

    Otherwise the caller would retry a deletion that succeeded, and get an error saying that there is nothing to delete.
    """
    try:
        yield
    except MetadataUnavailable:
        if await store.get(key) is not None:
            raise
