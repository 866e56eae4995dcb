"""Switches a store to the layout with generations once the cluster's feature level allows it."""

import asyncio
from contextlib import suppress

import structlog

from magnetar.bookie.storage.entry_store import EntryStore, StoreFull
from magnetar.metadata.cluster.feature_level import READ_INTERVAL_S, read_level
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, GENERATIONS
from magnetar.metadata.store import MetadataError, MetadataStore

log = structlog.get_logger("magnetar.bookie")


async def upgrade_if_allowed(store: EntryStore, metadata: MetadataStore, keyspace: Keyspace) -> None:
    """Does nothing if the level cannot be read or the disk is full. Raises StoreFailed."""
    with suppress(MetadataError, DamagedRecord, StoreFull):
        if not store.has_generations and await read_level(metadata, keyspace) >= FEATURE_LEVELS[GENERATIONS]:
            await store.start_generations()
            log.info("the store now uses generations, which earlier releases cannot read")


async def upgrade_when_allowed(store: EntryStore, metadata: MetadataStore, keyspace: Keyspace) -> None:
    while not store.has_generations:
        await asyncio.sleep(READ_INTERVAL_S)
        await upgrade_if_allowed(store, metadata, keyspace)
