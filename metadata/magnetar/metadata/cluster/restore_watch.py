"""Notices that a restore is replacing the metadata of a running server, which must then exit.

What the server remembers, such as revisions, sessions and epochs, is wrong for the restored metadata. The store is
polled, because a watch of a store that was replaced stays silent. The server's own connection even refuses such a
store, so the poll then uses a new one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import KeyValue, MetadataError, MetadataStore

POLL_S = 1.0
NOTICED_S = 3.0
"""The time within which a server that reaches the store notices a restore."""
RESTORING = "the cluster's metadata is being restored: start this server again"

OpenReplacement = Callable[[], Awaitable[MetadataStore | None]]
"""Opens a new connection if the server's own has met a store that it refuses. Raises MetadataError."""


class RestoreWatch:
    """Call `start` once the server has joined its cluster, and before it reads any other record."""

    async def start(self, store: MetadataStore, keyspace: Keyspace, open_replacement: OpenReplacement) -> None:
        """Raises MetadataUnavailable."""
        self._store, self._keyspace, self._open_replacement = store, keyspace, open_replacement
        self._instance, self._restore_id, _ = await self._read(store)

    async def until_restored(self) -> str:
        """Returns a message once a restore has begun or has finished."""
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(MetadataError):
                if await self._poll():
                    return RESTORING

    async def _poll(self) -> bool:
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(POLL_S):
                return await self._is_restored(self._store)
        if (replacement := await self._open_replacement()) is None:
            return False
        async with replacement:
            return await self._is_restored(replacement)

    async def _is_restored(self, store: MetadataStore) -> bool:
        found = {item.key: item for item in (await store.range(self._keyspace.restores())).items}
        if self._keyspace.restored() not in found and not self._is_new(found.get(self._keyspace.restore_id())):
            return False  # The usual case takes one request, because every server polls every second.
        instance, restore_id, mark = await self._read(store)
        if instance is None:
            return mark is not None
        is_own = self._instance is None or instance.value == self._instance.value
        # A broker that has created a cluster in the emptied store has another instance id than the restored one.
        return self._is_new(restore_id) and (is_own or store is self._store)

    def _is_new(self, restore_id: KeyValue | None) -> bool:
        return restore_id is not None and (self._restore_id is None or restore_id.value != self._restore_id.value)

    async def _read(self, store: MetadataStore) -> list[KeyValue | None]:
        keys = self._keyspace.instance(), self._keyspace.restore_id(), self._keyspace.restored()
        return await asyncio.gather(*map(store.get, keys))
