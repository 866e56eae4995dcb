"""The in-process metadata store, backed by one unreplicated SQLite file.

This module converts the rows of `sqlite_engine.py`, whose keys are bytes, to the types of `store.py`, whose keys are
text. Watches run in the event loop and read only recent changes. No older history is kept, and a watch that would need
it receives a Reset.
"""

import os
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Self

from magnetar.metadata.backends.history import HISTORY_CHANGES_MAX, History, HistoryWatch
from magnetar.metadata.backends.leases import HeldLease, check_ttl
from magnetar.metadata.backends.sqlite_engine import SqliteEngine
from magnetar.metadata.backends.sqlite_tables import Revision, Span, Tables, Version, span_of_key, span_of_prefix
from magnetar.metadata.store import (
    Change,
    Changes,
    Compare,
    CompareTarget,
    DeletePrefix,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    TxnResult,
    check_txn,
)

TRIM_REVISIONS = 256
"""Old versions are compacted in steps of this many revisions."""


class SqliteStore:
    """The SQLite implementation of `store.MetadataStore`. Create it with `open`."""

    def __init__(self, history_changes_max: int) -> None:
        self._recent = _RecentChanges(history_changes_max)
        self.engine: SqliteEngine

    @classmethod
    async def open(
        cls,
        path: str | os.PathLike[str],
        *,
        drop_leases: bool = False,
        clock: Callable[[], float] | None = None,
        history_changes_max: int = HISTORY_CHANGES_MAX,
    ) -> Self:
        """Opens or creates the database and locks it against other processes.

        Args:
            drop_leases: Whether to delete every leased key. Use this if all lease holders exited with the previous
                process. If false, each lease is reset to its full TTL.

        Raises:
            MetadataError: The database cannot be used. The one-line message tells the operator what to change.
        """
        store = cls(history_changes_max)
        store.engine = await SqliteEngine.open(path, store._recent, drop_leases=drop_leases, clock=clock)
        return store

    async def get(self, key: str) -> KeyValue | None:
        encoded = key.encode()  # Encode here, so that a lone surrogate fails outside the engine's thread.
        found = await self.engine.ask(lambda tables: tables.get(encoded))
        return None if found is None else _key_value(found)

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        span = span_of_prefix(prefix.encode())
        if after >= prefix:
            span = Span(after.encode() + b"\0", span.high)
        return await self.engine.ask(lambda tables: _range(tables, span, limit))

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        check_txn(compares, operations)
        # Copied, because the caller may change its lists while the request waits.
        compares, operations = tuple(compares), tuple(operations)
        return await self.engine.ask(lambda tables: self._txn(tables, compares, operations), writes=bool(operations))

    def watch(self, prefix: str, *, from_revision: int) -> HistoryWatch:
        return self._recent.history.watch(prefix, from_revision)

    async def grant_lease(self, ttl_s: float) -> HeldLease:
        lease = HeldLease(await self.grant_remote_lease(ttl_s), ttl_s, self.revoke_lease)
        self.engine.leases.add(lease.lease_id, ttl_s, self.engine.clock(), lease)
        return lease

    async def grant_remote_lease(self, ttl_s: float) -> int:
        """Grants a lease to a holder in another process. The lease expires unless `keep_alive` is called."""
        check_ttl(ttl_s)
        return await self.engine.grant_lease(ttl_s)

    async def keep_alive(self, lease_id: int) -> float:
        """Extends the lease and returns its time to live. Raises LeaseExpired."""
        return self.engine.keep_alive(lease_id)

    async def revoke_lease(self, lease_id: int) -> None:
        """Revokes a lease of either kind and deletes its keys. An unknown lease is not an error."""
        await self.engine.revoke_lease(lease_id)

    async def tick(self) -> None:
        """Ends the leases that have expired."""
        await self.engine.tick()

    async def close(self) -> None:
        """Completes earlier requests, ends watches and leases, and releases the file. All data is then durable."""
        await self.engine.close()
        self._recent.history.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    # These functions run in the engine's thread.

    def _txn(self, tables: Tables, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        if not all(_holds(tables, compare) for compare in compares):
            return TxnResult(False, tables.revision)
        for operation in operations:
            if isinstance(operation, Put):
                tables.check_lease(operation.lease_id, operation.key)
        for operation in operations:
            if isinstance(operation, Put):
                tables.put(operation.key.encode(), operation.value, operation.lease_id)
            elif isinstance(operation, DeletePrefix):
                tables.delete(span_of_prefix(operation.prefix.encode()))
            else:
                tables.delete(span_of_key(operation.key.encode()))
        oldest = self._recent.history.oldest
        if oldest - tables.compacted >= TRIM_REVISIONS:
            tables.compact(oldest)
        return TxnResult(True, tables.revision + tables.changed)


class _RecentChanges:
    """Keeps the newest changes for the watches."""

    def __init__(self, changes_max: int) -> None:
        self.history = History(0, changes_max=changes_max)
        self._changes_max = changes_max

    def start(self, oldest: int, revision: int) -> None:
        self.history = History(revision, oldest=oldest, changes_max=self._changes_max)

    def append(self, revision: Revision) -> None:
        number = revision.number
        changes = (
            Change(_text(key), None if current is None else _key_value(current), number)
            for key, current, _ in revision.changes
        )
        self.history.append(Changes(tuple(changes), number))


def _holds(tables: Tables, compare: Compare) -> bool:
    found = tables.get(compare.key.encode())
    revision = 0
    if found is not None:
        revision = found.mod_revision if compare.target is CompareTarget.MOD else found.create_revision
    return (revision == compare.revision) == compare.equal


def _range(tables: Tables, span: Span, limit: int) -> RangeResult:
    items = [_key_value(found) for found in tables.scan(span, limit=limit and limit + 1)]
    more = len(items) > limit > 0
    return RangeResult(tuple(items[:limit] if more else items), tables.revision, more)


def _key_value(found: Version) -> KeyValue:
    return KeyValue(_text(found.key), found.value, found.create_revision, found.mod_revision, found.lease_id)


def _text(key: bytes) -> str:
    """Decodes a key. The database may also hold keys from other programs, which need not be UTF-8."""
    return key.decode(errors="surrogateescape")
