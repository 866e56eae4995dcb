"""Switches a store to the layout with generations. On a full disk, the store keeps its old layout until it has room."""

import asyncio
from contextlib import suppress

import structlog

from magnetar.bookie.storage.entry_store import EntryStore, StoreFull

RETRY_S = 5.0

log = structlog.get_logger("magnetar.bookie")


async def try_upgrade(store: EntryStore) -> None:
    """Does nothing if the disk is full. Raises StoreFailed."""
    with suppress(StoreFull):
        if not store.has_generations:
            await store.start_generations()
            log.info("the store now uses generations")


async def keep_trying_upgrade(store: EntryStore) -> None:
    while not store.has_generations:
        await asyncio.sleep(RETRY_S)
        await try_upgrade(store)
