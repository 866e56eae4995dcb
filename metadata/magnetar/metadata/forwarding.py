"""The base class of stores that change some calls to another store."""

from collections.abc import Sequence
from typing import Self

from magnetar.metadata.store import Compare, KeyValue, Lease, MetadataStore, Operation, RangeResult, TxnResult, Watch


class ForwardingStore:
    """Implements `store.MetadataStore` by passing calls on. Closing it leaves the other store open."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store

    async def get(self, key: str) -> KeyValue | None:
        return await self._store.get(key)

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        return await self._store.range(prefix, after=after, limit=limit)

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        return await self._store.txn(compares, operations)

    def watch(self, prefix: str, *, from_revision: int) -> Watch:
        return self._store.watch(prefix, from_revision=from_revision)

    async def grant_lease(self, ttl_s: float) -> Lease:
        return await self._store.grant_lease(ttl_s)

    async def close(self) -> None:
        pass

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
