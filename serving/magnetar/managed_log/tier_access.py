"""A broker's access to the cluster's object store, with deadlines, rate limits, metrics and a cache of headers.

Reads for consumers have their own connections, so that they never wait for uploads. Nothing is requested from the
object store or the metadata store until a shard or an operator uses tiered storage.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import TypeVar

from prometheus_client import CollectorRegistry

from magnetar.ledger.pacing.throttle import Throttle
from magnetar.managed_log.metrics import TierMetrics
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import parse_record
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, MetadataStore, MetadataUnavailable, Operation, Put, unchanged
from magnetar.tier.location import InvalidLocation, open_store
from magnetar.tier.names import cluster_name
from magnetar.tier.objects import PART_BYTES, ObjectHead
from magnetar.tier.store import BrowsableStore, ObjectInfo, ObjectMissing, StoreUnavailable
from magnetar.v1.tier_pb2 import TIER_STATE_ACTIVE, TierLocation, TierRecord

READS_MAX = 8
UPLOADS_MAX = 2
CHECKS_MAX = 2
"""The maximum number of objects that are being checked for an eviction."""
CONFIRM_ATTEMPTS = 8
HEADERS_BYTES_MAX = 32 << 20
ERROR_REPORTED_S = 300.0
DAMAGE_REPORTS_MAX = 100
DAMAGE_REPORTED_S = 3600.0
"""How long damage is reported after it was last seen. The object may have been replaced or trimmed since."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class TierSettings:
    """The limits and intervals of tiered storage.

    Attributes:
        default_folder: The store to use if none was set, or "".
        keep_deleted_s: How long objects stay in the store after the sweeper has marked them for deletion.
        poll_s: The interval at which a broker reads the tier record, which holds the cluster's settings and state for
            tiered storage.
        claim_s: The interval at which the cluster renews its *claim*, the proof that no copy of the cluster writes to
            the same store (see `broker/tier/claims.py`). A claim allows writes for twice this interval.
        survey_s: The interval at which one broker looks for overdue uploads and evictions.
    """

    default_folder: str = ""
    read_bytes_per_s: int = 100_000_000
    upload_bytes_per_s: int = 100_000_000
    keep_deleted_s: float = 86_400.0
    part_bytes: int = PART_BYTES
    request_s: float = 10.0
    upload_s: float = 120.0
    poll_s: float = 5.0
    claim_s: float = 600.0
    survey_s: float = 60.0
    sweep_s: float = 86_400.0
    open_store: Callable[[TierLocation], BrowsableStore] = open_store


class HeaderCache:
    """The most recently used object headers, by object name."""

    def __init__(self) -> None:
        self._heads: OrderedDict[str, ObjectHead] = OrderedDict()
        self._size_bytes = 0

    def get(self, name: str) -> ObjectHead | None:
        if name in self._heads:
            self._heads.move_to_end(name)
        return self._heads.get(name)

    def put(self, name: str, head: ObjectHead) -> None:
        self.forget(name)
        self._heads[name] = head
        self._size_bytes += _memory_bytes(head)
        while self._size_bytes > HEADERS_BYTES_MAX:
            self.forget(next(iter(self._heads)))

    def forget(self, name: str) -> None:
        if (head := self._heads.pop(name, None)) is not None:
            self._size_bytes -= _memory_bytes(head)


def _memory_bytes(head: ObjectHead) -> int:
    return 2048 + 4 * head.body_at


class _Lane:
    """Limits the concurrency and the rate of one kind of transfer. Transfers start in the order of their arrival."""

    def __init__(self, transfers_max: int, bytes_per_s: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(transfers_max)
        self._throttle = Throttle(bytes_per_s, self._loop.time(), burst_s=1.0)

    @asynccontextmanager
    async def transfer(self, size_bytes: int, wait_s_max: float | None = None) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(wait_s_max):
                await self._slots.acquire()
        except TimeoutError:
            raise StoreUnavailable("too many requests are waiting for the object store") from None
        try:
            wait_s = self._throttle.wait_s(self._loop.time())
            self._throttle.spend(size_bytes, self._loop.time())
            await asyncio.sleep(wait_s)
            yield
        finally:
            self._slots.release()


class TierAccess:
    """Caches the cluster's tier record, and provides an `ObjectStore` for the location in that record.

    Attributes:
        record: The record, which is empty while there is none or it has not been read. Do not modify it.
        wanted: Set once this broker has a use for tiered storage.
        own_claim: The number of the first claim on the store that this process began (see `broker/tier/claims.py`).
            Earlier claims do not allow this process to write. This cluster may be a copy of another cluster, in which
            case those claims belong to the original and were only copied with its metadata.
    """

    def __init__(
        self, metadata: MetadataStore, keyspace: Keyspace, settings: TierSettings, registry: CollectorRegistry
    ) -> None:
        self.settings = settings
        self.record = TierRecord()
        self.wanted = asyncio.Event()
        self.own_claim = inf
        self.headers = HeaderCache()
        self.uploads = _Lane(UPLOADS_MAX, settings.upload_bytes_per_s)
        self.checks = _Lane(CHECKS_MAX, settings.upload_bytes_per_s)
        self._reads = _Lane(READS_MAX, settings.read_bytes_per_s)
        self._metadata = metadata
        self._keyspace = keyspace
        self._loop = asyncio.get_running_loop()
        self._revision = 0
        self._claim_seen_at = -inf
        self._stores: dict[bool, BrowsableStore] = {}
        self._errors: dict[str, tuple[str, float]] = {}
        self._damage: dict[tuple[str, int], tuple[str, float]] = {}
        self.metrics = TierMetrics(registry)

    # --- the record ---

    async def refresh(self) -> None:
        """Reads the record, which may be stale. Raises MetadataUnavailable."""
        if (found := await self._metadata.get(self._keyspace.tier())) is not None:
            self._adopt(parse_record(TierRecord, found.value), found.mod_revision)

    async def confirm(self) -> tuple[TierRecord, Compare]:
        """Returns the current record, and a transaction condition that holds while it is unchanged.

        Raises MetadataUnavailable.
        """
        for _ in range(CONFIRM_ATTEMPTS):
            record, same = self.record, unchanged(self._keyspace.tier(), self._revision)
            if (await compare_with_present(self._metadata, self._keyspace, same)).succeeded:
                return record, same
            await self.refresh()
        raise MetadataUnavailable("the tiered storage settings keep changing, or the metadata store is stale")

    async def change(self, record: TierRecord, same: Compare, *others: Operation) -> bool:
        """Stores the record if the condition from `confirm` still holds. Raises MetadataUnavailable."""
        put = Put(self._keyspace.tier(), record.SerializeToString(deterministic=True))
        result = await self._metadata.txn([same], [put, *others])
        if result.succeeded:
            self._adopt(record, result.revision)
        return result.succeeded

    def _adopt(self, record: TierRecord, revision: int) -> None:
        if revision <= self._revision:
            return
        if record.held_claim != self.record.held_claim:
            self._claim_seen_at = self._loop.time()
        if (record.location, record.is_default) != (self.record.location, self.record.is_default):
            self._stores, self._errors = {}, {}
        self.record, self._revision = record, revision
        self.wanted.set()

    @property
    def location(self) -> TierLocation:
        """The location of the store, or of the default store if none is set. Its URL is empty if there is neither."""
        if self.settings.default_folder and (self.record.is_default or not self.record.store_id):
            return TierLocation(url=Path(self.settings.default_folder).resolve().as_uri())
        return self.record.location

    @property
    def claim_age_s(self) -> float:
        """The age of the last successful claim, or infinity if that claim does not count for this process."""
        return self._loop.time() - self._claim_seen_at if self.record.held_claim >= self.own_claim else inf

    @property
    def may_write(self) -> bool:
        """Whether uploads, evictions and sweeps are allowed."""
        return self.record.state == TIER_STATE_ACTIVE and self.claim_age_s < 2 * self.settings.claim_s

    def store_time_us(self) -> int:
        """Returns a lower bound for the store's clock that does not depend on this host's wall clock, or 0."""
        if not self.record.held_claim:
            return 0
        return self.record.held_us + int((self._loop.time() - self._claim_seen_at) * 1e6)

    # --- requests ---

    async def check_identity(self) -> None:
        """Raises StoreUnavailable unless this broker sees the cluster's store.

        A successful claim does not prove this, because another broker may have made the claim's requests. If the store
        is a shared folder that this host has not mounted, an upload would pass its verification but exist only on this
        host's disk.
        """
        try:
            await self.read(cluster_name(self.record.store_id), 0, 1)
        except ObjectMissing as error:
            problem = (
                "the store is empty, is not mounted or has lost cluster.json: mount it, or run `magnetar tier resume` "
                f"to write that file again; {error}"
            )
            self._errors["read"] = problem, self._loop.time()
            raise StoreUnavailable(problem) from None

    async def create(self, name: str, data: bytes) -> bool:
        return await self._request("create", lambda: self._store().create(name, data), len(data))

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        return await self._request("read", lambda: self._store().read(name, start, length), length or PART_BYTES)

    async def read_archived(self, name: str, start: int, length: int) -> bytes:
        """Like `read`, but within the limits for consumers' reads."""
        async with self._reads.transfer(length, self.settings.request_s):
            return await self._request("read", lambda: self._store(for_consumers=True).read(name, start, length))

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        listing = self._store().list(prefix)
        found = await self._request("list", lambda: anext(listing, None))
        while found is not None:
            yield found
            found = await _in_time(anext(listing, None), self.settings.upload_s)

    async def folders(self, prefix: str) -> Sequence[str]:
        # The response may have many pages, so it gets the deadline of a large transfer.
        return await self._request("list", lambda: self._store().folders(prefix), PART_BYTES)

    async def delete(self, name: str) -> None:
        await self._request("delete", lambda: self._store().delete(name))

    def _store(self, *, for_consumers: bool = False) -> BrowsableStore:
        if for_consumers not in self._stores:
            try:
                self._stores[for_consumers] = self.settings.open_store(self.location)
            except InvalidLocation as error:
                raise StoreUnavailable(str(error)) from error
        return self._stores[for_consumers]

    async def _request(self, operation: str, send: Callable[[], Awaitable[T]], size_bytes: int = 0) -> T:
        began, result = self._loop.time(), "cancelled"
        try:
            found = await _in_time(send(), self.settings.upload_s if size_bytes > 1 << 20 else self.settings.request_s)
            result = "ok"
            self._errors.pop(operation, None)
            return found
        except ObjectMissing:
            result = "missing"
            raise
        except StoreUnavailable as error:
            result, self._errors[operation] = "error", (str(error), self._loop.time())
            raise
        finally:
            self.metrics.requests.labels(operation, result).inc()
            self.metrics.request_seconds.observe(self._loop.time() - began)

    # --- problems ---

    @property
    def store_error(self) -> str:
        """The last recent error of the store, or "" if a request of the same kind has succeeded since."""
        since = self._loop.time() - ERROR_REPORTED_S
        return next((text for text, seen_at in self._errors.values() if seen_at > since), "")

    def set_damage(self, name: str, position: int, problem: str) -> None:
        """Reports damage at a position in an object. An empty `problem` withdraws the report."""
        self._damage.pop((name, position), None)
        if problem:
            self._damage[name, position] = problem, self._loop.time()
            if len(self._damage) > DAMAGE_REPORTS_MAX:
                del self._damage[next(iter(self._damage))]

    def damage(self) -> tuple[str, ...]:
        """Returns one message for each object in which damage was recently seen."""
        since = self._loop.time() - DAMAGE_REPORTED_S
        reports = self._damage.copy()  # Another thread may be collecting metrics.
        return tuple({name: text for (name, _), (text, seen_at) in reports.items() if seen_at > since}.values())


async def _in_time[T](request: Awaitable[T], timeout_s: float) -> T:
    try:
        async with asyncio.timeout(timeout_s):
            return await request
    except TimeoutError:
        raise StoreUnavailable(f"no response within {timeout_s:g} s") from None
