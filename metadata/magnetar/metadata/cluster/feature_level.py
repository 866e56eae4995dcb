"""Reads, follows and raises a cluster's feature level in the metadata store. See `model/levels.py` for the rules."""

import asyncio
from contextlib import suppress

import structlog

from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_bookie, decode_broker, decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BASE_LEVEL, FEATURE_LEVELS, FIRST_LEVEL, NEWEST_LEVEL, Versions
from magnetar.metadata.store import MetadataError, MetadataStore, MetadataUnavailable, Put, unchanged

RAISE_ATTEMPTS = 8
READ_INTERVAL_S = 5.0

log = structlog.get_logger("magnetar.metadata")


class ClusterTooOld(MetadataError):
    """A registered server does not support the lowest level at which this version runs."""


class ClusterTooNew(MetadataError):
    """The cluster uses features that this version does not support."""


async def read_level(store: MetadataStore, keyspace: Keyspace) -> int:
    """Reads the cluster's feature level. Raises MetadataUnavailable."""
    found = await store.get(keyspace.level())
    return FIRST_LEVEL if found is None else decode_counter(found.value)


async def check_level(store: MetadataStore, keyspace: Keyspace) -> None:
    """Raises ClusterTooNew if a server of this version could damage the cluster's data.

    May also raise MetadataUnavailable.
    """
    level = await read_level(store, keyspace)
    if level > NEWEST_LEVEL:
        raise ClusterTooNew(
            f"the cluster's feature level is {level}, but this version supports only up to {NEWEST_LEVEL}: install a "
            "newer version"
        )


async def read_versions(store: MetadataStore, keyspace: Keyspace) -> Versions:
    """Returns the feature level and the features that each registered server supports. Raises MetadataUnavailable."""
    brokers = {
        keyspace.parse_broker(item.key): decode_broker(item.value).features
        async for item in listing.items(store, keyspace.brokers_prefix())
    }
    bookies = {
        keyspace.parse_bookie(item.key): decode_bookie(item.value).features
        async for item in listing.items(store, keyspace.bookies_prefix())
    }
    return Versions(await read_level(store, keyspace), brokers, bookies)


async def feature_blocker(store: MetadataStore, keyspace: Keyspace, feature: str) -> str:
    """Returns why the cluster cannot use a feature and how to fix that, or "" if it can.

    Call this before starting anything that older versions would not understand. Raises MetadataUnavailable.
    """
    return (await read_versions(store, keyspace)).obstacle(feature)


async def raise_level(store: MetadataStore, keyspace: Keyspace, level: int) -> None:
    """Durably raises the feature level, unless it is already at least `level`.

    Raises MetadataUnavailable or MetadataError.
    """
    key = keyspace.level()
    for _ in range(RAISE_ATTEMPTS):
        found = await store.get(key)
        if found is not None and decode_counter(found.value) >= level:
            return
        still = unchanged(key, 0 if found is None else found.mod_revision)
        if (await store.txn([still], [Put(key, encode_counter(level))])).succeeded:
            return
    raise MetadataError(f"too many concurrent changes to the cluster's feature level: try again (key=`{key}`)")


async def establish_base_level(store: MetadataStore, keyspace: Keyspace) -> None:
    """Raises an older cluster to the base level. A server calls this before it stores anything.

    The registrations are listed before the level is read. So if another server raises the level in between, this one
    continues. An older server that has passed `check_level` but not yet registered is missed, as it is by an operator's
    raise. The health check then reports it.

    Raises ClusterTooOld, MetadataUnavailable or MetadataError.
    """
    if await read_level(store, keyspace) >= BASE_LEVEL:
        return
    versions = await read_versions(store, keyspace)
    if versions.level >= BASE_LEVEL:
        return
    if old := versions.oldest(BASE_LEVEL):
        raise ClusterTooOld(
            f"{old} runs a version before 0.6.0, which cannot share a cluster with this one: upgrade all servers to "
            f"0.6.0 first, or stop them all and wait until their sessions have expired (level=`{versions.level}`)"
        )
    await raise_level(store, keyspace, BASE_LEVEL)
    log.warning(
        "raised the cluster's feature level, so versions before 0.6.0 can no longer join",
        old_level=versions.level,
        new_level=BASE_LEVEL,
    )


class EnabledFeatures:
    """The features above the base level that the cluster's feature level enables.

    A feature stays enabled because the level never decreases. An increase is noticed within seconds.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._level = BASE_LEVEL

    def __contains__(self, feature: object) -> bool:
        return isinstance(feature, str) and FEATURE_LEVELS[feature] <= self._level

    @property
    def level(self) -> int:
        return self._level

    async def read(self) -> None:
        """Reads the feature level. Raises MetadataUnavailable."""
        level = await read_level(self._store, self._keyspace)
        self._level = max(self._level, level)

    async def follow(self) -> None:
        """Polls the feature level until it is the newest that this version knows."""
        while self._level < NEWEST_LEVEL:
            await asyncio.sleep(READ_INTERVAL_S)
            with suppress(MetadataUnavailable):
                await self.read()
