"""Reads and raises the level of a cluster in its metadata store; `model/levels.py` has the rules."""

from __future__ import annotations

from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_broker, decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FIRST_LEVEL, NEWEST_LEVEL, Versions
from magnetar.metadata.store import MetadataError, MetadataStore, Put, unchanged

RAISE_ATTEMPTS = 8


class ClusterTooNew(MetadataError):
    """The cluster uses what this version does not know."""


async def read_level(store: MetadataStore, keyspace: Keyspace) -> int:
    """Raises MetadataUnavailable."""
    found = await store.get(keyspace.level())
    return FIRST_LEVEL if found is None else decode_counter(found.value)


async def check_level(store: MetadataStore, keyspace: Keyspace) -> None:
    """Raises ClusterTooNew if a server of this version could damage the cluster's data, MetadataUnavailable."""
    level = await read_level(store, keyspace)
    if level > NEWEST_LEVEL:
        raise ClusterTooNew(
            f"the cluster's level is {level}, and this version knows up to {NEWEST_LEVEL}: install a newer version"
        )


async def read_versions(store: MetadataStore, keyspace: Keyspace) -> Versions:
    """The level, and what the registered brokers know. Raises MetadataUnavailable."""
    brokers = {
        keyspace.parse_broker(item.key): decode_broker(item.value).features
        async for item in listing.items(store, keyspace.brokers_prefix())
    }
    return Versions(await read_level(store, keyspace), brokers)


async def feature_blocker(store: MetadataStore, keyspace: Keyspace, feature: str) -> str:
    """Why the cluster cannot use this feature (`levels.ELASTIC`: splits and merges), with the remedy; "" if it can.

    Ask it before each first step that older versions would not understand. Raises MetadataUnavailable.
    """
    return (await read_versions(store, keyspace)).obstacle(feature)


async def raise_level(store: MetadataStore, keyspace: Keyspace, level: int) -> None:
    """Durable on return. A level that is as high already stays. Raises MetadataUnavailable, MetadataError."""
    key = keyspace.level()
    for _ in range(RAISE_ATTEMPTS):
        found = await store.get(key)
        if found is not None and decode_counter(found.value) >= level:
            return
        still = unchanged(key, 0 if found is None else found.mod_revision)
        if (await store.txn([still], [Put(key, encode_counter(level))])).succeeded:
            return
    raise MetadataError(f"the cluster's level was changed by others all the time: try again key=`{key}`")
