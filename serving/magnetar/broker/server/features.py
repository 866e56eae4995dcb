"""Tracks which features the cluster's feature level allows, as far as this broker knows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from magnetar.metadata.cluster.feature_level import read_level
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, FIRST_LEVEL, NEWEST_LEVEL
from magnetar.metadata.store import MetadataStore, MetadataUnavailable

READ_INTERVAL_S = 5.0


class EnabledFeatures:
    """The set of features that the cluster's feature level enables.

    A feature stays enabled because the level never decreases. An increase is noticed within seconds, and `on_raised` is
    then called.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace, on_raised: Callable[[], None]) -> None:
        self._store = store
        self._keyspace = keyspace
        self._on_raised = on_raised
        self._level = FIRST_LEVEL

    def __contains__(self, feature: object) -> bool:
        return isinstance(feature, str) and FEATURE_LEVELS[feature] <= self._level

    @property
    def level(self) -> int:
        return self._level

    async def read(self) -> None:
        """Reads the feature level, and calls `on_raised` if it has increased. Raises MetadataUnavailable."""
        level = await read_level(self._store, self._keyspace)
        if level > self._level:
            self._level = level
            self._on_raised()

    async def follow(self) -> None:
        """Polls the feature level until it is the newest that this version knows."""
        while self._level < NEWEST_LEVEL:
            await asyncio.sleep(READ_INTERVAL_S)
            with suppress(MetadataUnavailable):
                await self.read()
