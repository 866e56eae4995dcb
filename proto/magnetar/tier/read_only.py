"""An object store that cannot be changed, for a copy of a cluster that shares the store with its original."""

from collections.abc import AsyncIterator, Sequence

from magnetar.tier.store import BrowsableStore, ObjectInfo, StoreUnavailable

REFUSAL = "the broker runs with drill=true, so it does not change the object store: restart it without that setting"


class ReadOnlyStore:
    def __init__(self, store: BrowsableStore) -> None:
        self._store = store

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        return await self._store.read(name, start, length)

    def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        return self._store.list(prefix)

    async def folders(self, prefix: str) -> Sequence[str]:
        return await self._store.folders(prefix)

    async def create(self, name: str, data: bytes) -> bool:
        raise StoreUnavailable(REFUSAL)

    async def delete(self, name: str) -> None:
        raise StoreUnavailable(REFUSAL)
