"""Combines the requests for many shards, so that a takeover needs few round trips and fsyncs of the metadata store.

A request is sent at once while few others are in flight. Otherwise it waits for GATHER_S, and is then sent together
with the requests that arrived meanwhile. Callers cannot tell the difference:

- Reads of neighbouring shards become one range read, which begins after all of them were requested.
- Transactions are combined only if none of them changes a key that another compares or changes. The combined
  transaction therefore has the same effect as its parts in any order.
- If the store rejects a combined transaction, nothing was applied, and each part is sent again on its own.
- If its outcome is unknown, so is the outcome of each part. Nothing is sent again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from magnetar.metadata.forwarding import ForwardingStore
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import (
    COMPARES_MAX,
    OPERATIONS_MAX,
    Compare,
    DeletePrefix,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    Put,
    RangeResult,
    TxnResult,
)
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet

UNBATCHED_MAX = 3
GATHER_S = 0.005
BATCH_BYTES_MAX = 256 << 10

T = TypeVar("T")


@dataclass(slots=True)
class _Batch:
    """A combined transaction. Its outcome is None if each caller has to send its own part."""

    compares: dict[Compare, None] = field(default_factory=dict)
    operations: list[Operation] = field(default_factory=list)
    compared: set[str] = field(default_factory=set)
    changed: set[str] = field(default_factory=set)
    size_bytes: int = 0
    parts: int = 0
    outcome: asyncio.Task[TxnResult | None] = field(init=False)

    def add(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> bool:
        """Adds a transaction and returns True, if it fits and is independent of the others."""
        compared = {one.key for one in compares}
        changed = {one.key for one in operations if not isinstance(one, DeletePrefix)}
        size_bytes = self.size_bytes + sum(len(one.value) for one in operations if isinstance(one, Put))
        if (
            len(changed) < len(operations)
            or len(self.compares) + len(compares) > COMPARES_MAX
            or len(self.operations) + len(operations) > OPERATIONS_MAX
            or size_bytes > BATCH_BYTES_MAX
            or changed & self.compared
            or (changed | compared) & self.changed
        ):
            return False
        self.compares.update(dict.fromkeys(compares))
        self.operations += operations
        self.compared |= compared
        self.changed |= changed
        self.size_bytes = size_bytes
        self.parts += 1
        return True


class BatchingStore(ForwardingStore):
    """The store as the owner of many shards uses it."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        super().__init__(store)
        self._shards_prefix = keyspace.shards_prefix()
        self._shard_prefix_length = len(keyspace.shard_prefix(1))
        self._neighbours_length = len(keyspace.shard_neighbours(1))
        self._in_flight = 0
        self._batch: _Batch | None = None
        self._reads: dict[str, tuple[list[str], asyncio.Task[RangeResult]]] = {}
        self._tasks = TaskSet()

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        is_shard = len(prefix) == self._shard_prefix_length and prefix.startswith(self._shards_prefix)
        self._in_flight += 1
        try:
            if self._in_flight <= UNBATCHED_MAX or after or limit or not is_shard:
                return await self._store.range(prefix, after=after, limit=limit)
            neighbours = prefix[: self._neighbours_length]
            if neighbours not in self._reads:
                self._reads[neighbours] = [], self._spawn(self._read(neighbours))
            wanted, read = self._reads[neighbours]
            wanted.append(prefix)
            found = await shield(read)
            return RangeResult(tuple(item for item in found.items if item.key.startswith(prefix)), found.revision)
        finally:
            self._in_flight -= 1

    async def _read(self, neighbours: str) -> RangeResult:
        await asyncio.sleep(GATHER_S)
        wanted, _ = self._reads.pop(neighbours)
        return await self._store.range(neighbours if len(wanted) > 1 else wanted[0])

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        self._in_flight += 1
        try:
            batch = self._join(compares, operations) if self._in_flight > UNBATCHED_MAX else None
            result = None if batch is None else await shield(batch.outcome)
            return result or await self._store.txn(compares, operations)
        finally:
            self._in_flight -= 1

    def _join(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> _Batch | None:
        if self._batch is None or not self._batch.add(compares, operations):
            batch = _Batch()
            if not batch.add(compares, operations):
                return None
            self._batch, batch.outcome = batch, self._spawn(self._send(batch))
        return self._batch

    async def _send(self, batch: _Batch) -> TxnResult | None:
        await asyncio.sleep(GATHER_S)
        if self._batch is batch:
            self._batch = None
        if batch.parts == 1:
            return None
        try:
            result = await self._store.txn(list(batch.compares), batch.operations)
        except MetadataUnavailable:
            raise
        except (MetadataError, ValueError):
            return None
        return result if result.succeeded else None

    def _spawn(self, request: Coroutine[None, None, T]) -> asyncio.Task[T]:
        task = self._tasks.spawn(request, "batched metadata request")
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # All callers may have left.
        return task
