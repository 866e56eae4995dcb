"""Simulates the unreliable connection from each process to the metadata store.

The store is a `MemoryStore` in a simulated process of its own. A call that gets no response raises MetadataUnavailable,
and may still be applied, immediately or much later. Reads may be stale. Watch events arrive late but in order, and
watches sometimes get a Reset. Leases are renewed by calls, and a holder considers its lease lost before the store
expires it. Concurrent requests are batched as they are for etcd, and a batch is lost or delayed as a whole.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar

from simulation.boundaries import Boundaries
from simulation.loop import Process
from simulation.moments import Moments
from simulation.network import Network, Pipe

from magnetar.metadata.backends.batching import IndependentTxns, Txn
from magnetar.metadata.store import (
    Changes,
    Compare,
    KeyValue,
    LeaseExpired,
    MetadataError,
    MetadataUnavailable,
    Operation,
    Put,
    RangeResult,
    Reset,
    TxnResult,
    WatchEvent,
    check_txn,
)
from magnetar.runtime.batcher import AnyRequests, Batcher
from testing.memory_store import MemoryStore

CALL_S = 3.0
"""After which a call has no answer."""
LOOK_S = 0.05
"""How soon a stream that stood still goes on."""
KEEPALIVES_PER_LEASE = 3
JUDGED_LOST_AT = 0.9
"""Of a lease's time since the call that last prolonged it."""

T = TypeVar("T")


class MetadataFaults:
    """How often what goes wrong; all zero while the world heals."""

    def __init__(self) -> None:
        self.lost_request = 0.0
        self.lost_response = 0.0
        self.reset = 0.0
        self.behind: set[str] = set()
        """Processes whose streams, watches and keepalives, get no answers, though their calls do."""
        self.stale: dict[str, tuple[str, MemoryStore]] = {}
        """By process: the prefix of the keys that it reads from the past, and the store as it was then."""

    def mend(self) -> None:
        self.lost_request = self.lost_response = self.reset = 0.0
        self.behind.clear()
        self.stale.clear()


class MetadataServer:
    """The store and the process that it runs in."""

    def __init__(self, network: Network, seed: str, name: str = "metadata") -> None:
        self.process = Process(name)
        self.store = MemoryStore()
        self.network = network
        self.faults = MetadataFaults()
        self.rng = random.Random(seed)
        self.boundaries: Boundaries | None = None
        self.moments: Moments | None = None
        self.is_lost = False
        self.watches: list[SimulatedWatch] = []
        self.lagging: set[str] = set()
        """The processes whose watches deliver nothing, although their leases are renewed."""
        self.applied: list[tuple[int, str, Sequence[Operation]]] | None = None
        """If it is a list, it receives the revision, the process and the operations of each transaction."""

    def replace(self, store: MemoryStore) -> None:
        """Puts another store in place of the lost one. Calls of earlier processes never reach it."""
        self.store, self.is_lost, self.lagging = store, False, set()
        watches, self.watches = self.watches, []
        for watch in watches:  # The processes of the simulator's own operators continue.
            if watch._process.alive:
                watch._pipe.send(watch._arrived, Reset())
        self.faults.stale.clear()

    def fall_behind(self, name: str, prefix: str) -> None:
        """From now on this process reads these keys as they are at this moment."""
        self.faults.stale[name] = prefix, self.store.snapshot()

    def read_by(self, name: str, key: str) -> MemoryStore:
        prefix, past = self.faults.stale.get(name, ("", self.store))
        return past if key.startswith(prefix) else self.store

    def perform(
        self, work: Callable[[], Coroutine[Any, Any, T]], response: Callable[[T | None, Exception | None], None]
    ) -> None:
        """The store never suspends: the call is done at once."""
        coroutine = work()
        try:
            coroutine.send(None)
        except StopIteration as done:
            response(done.value, None)
        except (MetadataError, ValueError) as error:
            response(None, error)
        else:
            raise AssertionError("the memory store suspended")


class SimulatedMetadata:
    """See `store.MetadataStore`: the store as one process sees it."""

    def __init__(self, server: MetadataServer, process: Process) -> None:
        self._server = server
        self._network = server.network
        self._process = process
        self._closed = False
        self._first_store = server.store
        self._reads = Batcher(self._read_one, self._read_all, AnyRequests)
        self._txns = Batcher(self._txn_one, self._send_batch, IndependentTxns)

    async def get(self, key: str) -> KeyValue | None:
        return (await self._reads.ask(("get", key, lambda: self._readable(key).get(key))))[0]

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        read = "range", prefix, lambda: self._readable(prefix).range(prefix, after=after, limit=limit)
        return (await self._reads.ask(read))[0]

    async def _read_one(self, read: Any) -> tuple[Any]:
        return (await self._ask(*read),)

    async def _read_all(self, reads: Sequence[Any]) -> list[tuple[Any]]:
        async def work() -> list[tuple[Any]]:
            return [(await read(),) for _, _, read in reads]

        return await self._ask("reads", len(reads), work)

    def _readable(self, key: str) -> MemoryStore:
        return self._server.read_by(self._process.name, key)

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        check_txn(compares, operations)
        is_alone = not operations or any(isinstance(one, Put) and one.lease_id for one in operations)
        return await (self._txn_one if is_alone else self._txns.ask)(Txn(compares, operations))

    async def _txn_one(self, txn: Txn) -> TxnResult:
        self._sending(txn)
        return await self._ask("txn", txn.compares[0].key if txn.compares else "", lambda: self._txn(*txn))

    async def _send_batch(self, txns: Sequence[Txn]) -> list[TxnResult]:
        return await self._txn_all(txns)  # Looked up now, because a race may have replaced it.

    async def _txn_all(self, txns: Sequence[Txn]) -> list[TxnResult]:
        async def work() -> list[TxnResult]:
            # Last to first: the order within a batch must not matter.
            return [await self._txn(*txn) for txn in reversed(txns)][::-1]

        for txn in txns:
            self._sending(txn)
        return await self._ask("txns", len(txns), work)

    def _sending(self, txn: Txn) -> None:
        if self._server.moments is not None:
            self._server.moments.reached(self._process.name, txn.operations, applied=False)

    async def _txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        result = await self._server.store.txn(compares, operations)
        if result.succeeded and self._server.moments is not None:
            self._server.moments.reached(self._process.name, operations, applied=True)
        if result.succeeded and self._server.applied is not None:
            self._server.applied.append((result.revision, self._process.name, operations))
        if result.succeeded and self._server.boundaries is not None:
            self._server.boundaries.applied(self._process.name, operations)
        return result

    def watch(self, prefix: str, *, from_revision: int) -> SimulatedWatch:
        return SimulatedWatch(self._server, self._process, prefix, from_revision)

    async def grant_lease(self, ttl_s: float) -> SimulatedLease:
        asked_at = self._network.loop.time()
        lease_id = await self._ask("grant", "", lambda: self._server.store.grant_remote_lease(ttl_s))
        return SimulatedLease(self, self._network, lease_id, ttl_s, asked_at)

    async def keep_alive(self, lease_id: int) -> float:
        while self._process.name in self._server.faults.behind:  # noqa: ASYNC110  # waiting costs nothing
            await asyncio.sleep(LOOK_S)
        return await self._ask("keepalive", lease_id, lambda: self._server.store.keep_alive(lease_id))

    async def revoke(self, lease_id: int) -> None:
        await self._ask("revoke", lease_id, lambda: self._server.store.revoke_lease(lease_id))

    async def close(self) -> None:
        self._closed = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def _ask(self, name: str, what: object, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if self._closed:
            raise MetadataError("the metadata store is closed")
        server, faults = self._server, self._server.faults
        response: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        note = self._network.transcript.note
        if server.rng.random() < faults.lost_request:
            note(self._process.name, name, what, "lost before it arrived")
        else:
            self._network.post(self._process.name, server.process, self._arrived, name, what, work, response)
        deadline = self._network.loop.call_later(CALL_S, self._no_response, name, what, response)
        try:
            return await response
        finally:
            deadline.cancel()

    def _no_response(self, name: str, what: object, response: asyncio.Future[Any]) -> None:
        self._network.transcript.note(self._process.name, name, what, "no answer")
        error = MetadataUnavailable(f"the metadata store did not answer: call=`{name}` key=`{what}`")
        _complete(response, None, error)

    def _arrived(
        self, name: str, what: object, work: Callable[[], Coroutine[Any, Any, T]], response: asyncio.Future[T]
    ) -> None:
        server = self._server
        if server.is_lost or (
            server.applied is not None and server.store is not self._first_store and not self._process.alive
        ):
            return

        def performed(result: T | None, error: Exception | None) -> None:
            succeeded = result.succeeded if isinstance(result, TxnResult) else error is None
            self._network.transcript.note(self._process.name, name, what, "done" if succeeded else "refused")
            if server.rng.random() < server.faults.lost_response:
                self._network.transcript.note(self._process.name, name, what, "answer lost")
            else:
                self._network.post(server.process.name, self._process, _complete, response, result, error)

        server.perform(work, performed)


def _complete(response: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
    if response.done():
        return
    if error is None:
        response.set_result(result)
    else:
        response.set_exception(error)


class SimulatedWatch:
    """See `store.Watch`."""

    def __init__(self, server: MetadataServer, process: Process, prefix: str, from_revision: int) -> None:
        self._server = server
        self._process = process
        self._pipe = Pipe(server.network, server.process.name, process)
        self._events: list[WatchEvent] = []
        self._wake: asyncio.Future[None] | None = None
        self._ended = False
        self._far_end: Any = None
        if server.applied is not None:
            server.watches.append(self)
        server.network.post(process.name, server.process, self._begin, prefix, from_revision)

    def __aiter__(self) -> AsyncIterator[WatchEvent]:
        return self

    async def __anext__(self) -> WatchEvent:
        while not self._events:
            if self._ended:
                raise StopAsyncIteration
            self._wake = asyncio.get_running_loop().create_future()
            await self._wake
        event = self._events.pop(0)
        if isinstance(event, Reset):
            self._ended = True
            self._events.clear()
        return event

    async def close(self) -> None:
        self._ended = True
        self._notify()
        self._server.network.post(self._process.name, self._server.process, self._end)

    def _notify(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def _arrived(self, event: WatchEvent) -> None:
        self._events.append(event)
        self._notify()

    # At the store.

    def _begin(self, prefix: str, from_revision: int) -> None:
        if self._far_end is None and not self._server.is_lost:
            self._far_end = self._server.store.watch(prefix, from_revision=from_revision)
            asyncio.get_running_loop().create_task(self._forward(), name=f"watch {prefix}")

    def _end(self) -> None:
        if self._far_end is None:
            self._far_end = ()
        elif self._far_end:
            self._far_end.end()

    async def _forward(self) -> None:
        server, store = self._server, self._server.store
        async for event in self._far_end:
            if isinstance(event, Changes) and server.rng.random() < server.faults.reset:
                event = Reset()
            while self._process.name in server.faults.behind | server.lagging:  # noqa: ASYNC110  # it costs nothing
                await asyncio.sleep(LOOK_S)
            if server.is_lost or (server.applied is not None and server.store is not store):
                return
            self._pipe.send(self._arrived, event)
            if isinstance(event, Reset):
                self._far_end.end()
                return


class SimulatedLease:
    """See `store.Lease`."""

    def __init__(
        self, metadata: SimulatedMetadata, network: Network, lease_id: int, ttl_s: float, asked_at: float
    ) -> None:
        self._metadata = metadata
        self._network = network
        self._lease_id = lease_id
        self._ttl_s = ttl_s
        self._deadline = asked_at + ttl_s * JUDGED_LOST_AT
        self._over = asyncio.Event()
        self._task = asyncio.create_task(self._keep(), name=f"lease {lease_id}")

    @property
    def lease_id(self) -> int:
        return self._lease_id

    @property
    def ttl_s(self) -> float:
        return self._ttl_s

    @property
    def lost(self) -> bool:
        """What was lost stays lost, however late an answer comes."""
        if self._network.loop.time() >= self._deadline:
            self._over.set()
        return self._over.is_set()

    async def wait_lost(self) -> None:
        await self._over.wait()

    async def revoke(self) -> None:
        self._task.cancel()
        self._over.set()
        await self._metadata.revoke(self._lease_id)

    async def _keep(self) -> None:
        pause_s = self._ttl_s / KEEPALIVES_PER_LEASE
        while not self.lost:
            await asyncio.sleep(min(pause_s, max(0.0, self._deadline - self._network.loop.time())))
            try:
                await self._prolong(pause_s)
            except LeaseExpired:
                break
            except MetadataUnavailable, TimeoutError:
                continue
        self._network.transcript.note("lease lost", self._lease_id)
        self._over.set()

    async def _prolong(self, attempt_s: float) -> None:
        asked_at = self._network.loop.time()
        async with asyncio.timeout(attempt_s):
            await self._metadata.keep_alive(self._lease_id)
        if not self.lost:
            self._deadline = max(self._deadline, asked_at + self._ttl_s * JUDGED_LOST_AT)
