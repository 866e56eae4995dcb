"""Keeps the last known records in memory, so that a broker can serve new clients while the store is unavailable.

The store may be working for other brokers meanwhile. A record that is missing here may therefore exist, and callers
must report it as unavailable and never as absent.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import structlog

from magnetar.metadata.forwarding import ForwardingStore
from magnetar.metadata.store import (
    Change,
    Compare,
    KeyValue,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    RangeResult,
    TxnResult,
)
from magnetar.metadata.watch_prefix import Follower
from magnetar.runtime.supervisor import Supervisor

READ_S = 1.0
"""How long a read waits for the store if a last known value could be used instead."""

PREFIX_BYTES_MAX = 32 << 20
"""The memory for the records under one prefix. If they need more, the broker keeps none of them until it restarts."""
RECORD_OVERHEAD_BYTES = 250

NEEDS_STORE = "this request cannot be served from the broker's last known records"

log = structlog.get_logger("magnetar.follow")


async def read_or_recall[T](
    read: Callable[[], Awaitable[T]], recall: Callable[[], T | None], *, has_session: bool
) -> T:
    """Returns the result of `read`, or that of `recall` if the store does not respond.

    A broker without a session does not try the store, because each attempt would have to time out. Raises
    MetadataUnavailable if `recall` is needed and returns None.
    """
    if has_session:
        if recall() is None:
            return await read()
        with suppress(TimeoutError):
            async with asyncio.timeout(READ_S):
                return await read()
    if (known := recall()) is None:
        raise MetadataUnavailable(NEEDS_STORE)
    return known


class LastKnownRecords(ForwardingStore):
    """A read-only store with watched copies of some prefixes. Other reads and all changes raise MetadataUnavailable."""

    def __init__(self, store: MetadataStore, prefixes: Sequence[str]) -> None:
        super().__init__(store)
        self._copies = [_PrefixCopy(store, prefix) for prefix in prefixes]

    async def start(self, tasks: Supervisor | None = None) -> None:
        for copy in self._copies:
            with suppress(_TooLarge):
                await copy.follower.start(tasks)

    async def close(self) -> None:
        for copy in self._copies:
            await copy.follower.close()

    def recall(self, key: str) -> KeyValue | None:
        """Returns the last known record, or None if none is known."""
        try:
            return self._records(key).get(key)
        except MetadataUnavailable:
            return None

    def recall_all(self, prefix: str) -> Mapping[str, KeyValue]:
        """Returns the last known records of a copied prefix, if any. Do not keep the result across an `await`."""
        try:
            return self._records(prefix)
        except MetadataUnavailable:
            return {}

    async def get(self, key: str) -> KeyValue | None:
        return self._records(key).get(key)

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        records = self._records(prefix)
        keys = sorted(key for key in records if key.startswith(prefix) and key > after)
        return RangeResult(tuple(records[key] for key in keys[: limit or None]), 0, more=0 < limit < len(keys))

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        raise MetadataUnavailable(NEEDS_STORE)

    def _records(self, key: str) -> dict[str, KeyValue]:
        for copy in self._copies:
            if key.startswith(copy.prefix) and copy.records is not None:
                return copy.records
        raise MetadataUnavailable(NEEDS_STORE)


class _TooLarge(MetadataError):
    """The records under a prefix exceed PREFIX_BYTES_MAX."""


class _PrefixCopy:
    """All records under one prefix. `records` is None before the first listing, and once they are too large."""

    def __init__(self, store: MetadataStore, prefix: str) -> None:
        self.prefix = prefix
        self.records: dict[str, KeyValue] | None = None
        self.follower = Follower(store, prefix, self._listed, self._changed, parse=self._count)
        self._size_bytes = 0
        self._listed_bytes, self._listed_key = 0, ""

    def _count(self, item: KeyValue) -> KeyValue:
        """Ends a listing as soon as it is too large."""
        if item.key <= self._listed_key:  # Keys are listed in ascending order, so a new listing has begun.
            self._listed_bytes = 0
        self._listed_bytes, self._listed_key = self._listed_bytes + _size_bytes(item), item.key
        self._check(self._listed_bytes)
        return item

    def _listed(self, items: Sequence[KeyValue]) -> None:
        self.records = {item.key: item for item in items}
        self._size_bytes, self._listed_bytes = sum(map(_size_bytes, items)), 0

    def _changed(self, changes: Sequence[Change]) -> None:
        assert self.records is not None
        for change in changes:
            self._size_bytes += _size_bytes(change.current) - _size_bytes(self.records.pop(change.key, None))
            if change.current is not None:
                self.records[change.key] = change.current
        self._check(self._size_bytes)

    def _check(self, size_bytes: int) -> None:
        if size_bytes > PREFIX_BYTES_MAX:
            log.warning("too many records to keep in memory for an outage of the metadata store", prefix=self.prefix)
            self.records = None
            self.follower.cancel()
            raise _TooLarge


def _size_bytes(item: KeyValue | None) -> int:
    return 0 if item is None else RECORD_OVERHEAD_BYTES + len(item.key) + len(item.value)
