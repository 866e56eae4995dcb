"""A metadata store behind a network. A test says which calls fail, and how."""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Self

from magnetar.metadata.store import (
    Compare,
    KeyValue,
    Lease,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    Put,
    RangeResult,
    TxnResult,
    Watch,
)
from testing.memory_store import MemoryStore

Send = Callable[[], Awaitable[TxnResult]]
"""Delivers the transaction to the store."""


class FaultyStore:
    """Each transaction meets the next of `faults`; after these, what `fault_of` says.

    faults          for the next transactions, one each: `deliver`, `lose_request`, ...
    fault_of        chooses the fault of all other transactions by their operations
    silent          no call is answered, and none arrives
    silent_reads    so many of the next reads get no answer
    silent_keys     so many of the next reads of this key, or under this prefix, get no answer
    silent_watches  watches that begin now deliver nothing
    refuses_read    whether the store refuses the read with this number, counted from 1
    endless         every page of a range is empty, and promises more
    is_full         no lease is granted
    lease_factor    leases last so many times as long as requested, as short ones do in etcd
    lost_keys       transactions that put one of these keys do not arrive
    past            by prefix: the store that answers reads under it; see `fall_behind`
    stale           by key: what its next reads answer, one each
    before_range    runs with the prefix of a range, before that is read
    after_get       runs after a key was read, before the caller gets the answer
    late            requests that arrive when the test calls `arrive`
    hanging         set once a caller waits for an answer that never comes
    sent            transactions that were sent
    applied         those that succeeded, and `refused` those whose comparisons failed
    transactions    the operations of those that arrived
    ranges          prefix and limit of the ranges that were read
    requests        calls of any kind that were sent
    leases          those that were granted
    """

    def __init__(self, inner: MetadataStore) -> None:
        self.inner = inner
        self.faults: deque[Fault] = deque()
        self.fault_of: Callable[[Sequence[Operation]], Fault] = lambda operations: deliver
        self.silent = False
        self.silent_reads = 0
        self.silent_keys: Counter[str] = Counter()
        self.silent_watches = False
        self.refuses_read: Callable[[int], bool] = lambda number: False
        self.endless = False
        self.is_full = False
        self.lease_factor = 1
        self._reads = 0
        self.lost_keys: set[str] = set()
        self.past: dict[str, MetadataStore] = {}
        self.stale: dict[str, list[KeyValue | None]] = {}
        self.before_range: Callable[[str], Awaitable[object]] | None = None
        self.after_get: Callable[[str], Awaitable[object]] | None = None
        self.late: list[Send] = []
        self.hanging = asyncio.Event()
        self.sent = 0
        self.applied = 0
        self.refused = 0
        self.transactions: list[tuple[Operation, ...]] = []
        self.ranges: list[tuple[str, int]] = []
        self.requests = 0
        self.leases: list[Lease] = []

    def heal(self) -> None:
        """All calls are answered from here on."""
        self.faults.clear()
        self.fault_of = lambda operations: deliver
        self.silent, self.silent_reads = False, 0
        self.endless = self.is_full = False
        self.silent_keys.clear()
        self.lost_keys.clear()
        self.past.clear()
        self.stale.clear()
        self.before_range = None

    def fall_behind(self, prefix: str = "") -> None:
        """Until `heal`, reads under this prefix are stale: they show the keys and the revision of this moment."""
        assert isinstance(self.inner, MemoryStore)
        self.past[prefix] = self.inner.snapshot()

    async def arrive(self) -> list[TxnResult]:
        """Delivers the late requests."""
        late, self.late = self.late, []
        return [await send() for send in late]

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        async def send() -> TxnResult:
            self.transactions.append(tuple(operations))
            result = await self.inner.txn(compares, operations)
            self.applied += result.succeeded
            self.refused += not result.succeeded
            return result

        self.sent += 1
        await self._reach()
        if any(isinstance(operation, Put) and operation.key in self.lost_keys for operation in operations):
            return await lose_request(self, send)
        fault = self.faults.popleft() if self.faults else self.fault_of(operations)
        return await fault(self, send)

    async def get(self, key: str) -> KeyValue | None:
        await self._read(key)
        found = self.stale[key].pop(0) if self.stale.get(key) else await self._readable(key).get(key)
        if self.after_get is not None:
            await self.after_get(key)
        return found

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        await self._read(prefix)
        if self.before_range is not None:
            await self.before_range(prefix)
        self.ranges.append((prefix, limit))
        page = await self._readable(prefix).range(prefix, after=after, limit=limit)
        return RangeResult((), page.revision, more=True) if self.endless else page

    def watch(self, prefix: str, *, from_revision: int) -> Watch:
        return self.inner.watch("nothing/" if self.silent_watches else prefix, from_revision=from_revision)

    async def grant_lease(self, ttl_s: float) -> Lease:
        await self._read("")
        if self.is_full:
            raise MetadataUnavailable("database or disk is full")
        self.leases.append(await self.inner.grant_lease(self.lease_factor * ttl_s))
        return self.leases[-1]

    async def close(self) -> None:
        await self.inner.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _readable(self, key: str) -> MetadataStore:
        return next((past for prefix, past in self.past.items() if key.startswith(prefix)), self.inner)

    async def _reach(self) -> None:
        self.requests += 1
        await asyncio.sleep(0)
        if self.silent:
            raise MetadataUnavailable("no answer")

    async def _read(self, key: str) -> None:
        await self._reach()
        self._reads += 1
        if self.refuses_read(self._reads):
            raise MetadataError("the store refuses the request")
        if self.silent_reads > 0:
            self.silent_reads -= 1
            raise MetadataUnavailable("no answer")
        if self.silent_keys[key] > 0:
            self.silent_keys[key] -= 1
            raise MetadataUnavailable("no answer")


def with_silent_watches() -> FaultyStore:
    store = FaultyStore(MemoryStore())
    store.silent_watches = True
    return store


# What can happen to a transaction.

Fault = Callable[[FaultyStore, Send], Awaitable[TxnResult]]


async def deliver(store: FaultyStore, send: Send) -> TxnResult:
    return await send()


async def lose_request(store: FaultyStore, send: Send) -> TxnResult:
    """An error; nothing was changed."""
    raise MetadataUnavailable("the request was lost")


async def refuse(store: FaultyStore, send: Send) -> TxnResult:
    """As etcd does while its users or roles are wrong."""
    raise MetadataError("the store refuses the request")


async def lose_reply(store: FaultyStore, send: Send) -> TxnResult:
    """An error, after the change took effect."""
    await send()
    raise MetadataUnavailable("the reply was lost")


async def delay_request(store: FaultyStore, send: Send) -> TxnResult:
    """An error now; the request arrives when the test calls `arrive`."""
    store.late.append(send)
    raise MetadataUnavailable("no reply in time")


async def hang(store: FaultyStore, send: Send) -> TxnResult:
    """No answer until the caller is cancelled; the request arrives when the test calls `arrive`."""
    store.late.append(send)
    return await _never(store)


async def hang_after(store: FaultyStore, send: Send) -> TxnResult:
    """No answer until the caller is cancelled, though the change took effect."""
    await send()
    return await _never(store)


async def _never(store: FaultyStore) -> TxnResult:
    store.hanging.set()
    await asyncio.Event().wait()
    raise AssertionError


def before(action: Callable[[], Awaitable[object]]) -> Fault:
    """Runs `action` while the request is on its way."""

    async def fault(store: FaultyStore, send: Send) -> TxnResult:
        await action()
        return await send()

    return fault


def lose_reply_and(action: Callable[[], Awaitable[object]]) -> Fault:
    """As `lose_reply`, and runs `action` before the sender can read again."""

    async def fault(store: FaultyStore, send: Send) -> TxnResult:
        await send()
        await action()
        raise MetadataUnavailable("the reply was lost")

    return fault
