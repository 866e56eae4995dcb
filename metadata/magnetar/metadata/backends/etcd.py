"""The metadata store backed by etcd v3 or by a server that implements its API.

Reads use etcd's linearizable mode, and a response that is older than a revision that this client had already seen is
rejected. Callers must still allow for stale reads: after a pause or a leader change, etcd can return data that lacks a
recent write of another client. `cluster/linearizable.py` offers a check that is never stale.

A read is retried until its deadline, at other endpoints if necessary. A transaction is sent only once: if its response
is lost, only the store knows whether it was applied.

Concurrent reads and transactions are sent in batches (`batching.py`), and a limited number of calls is in flight. The
requests on which a session depends wait for neither: those that grant, renew or use a lease.
"""

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from types import TracebackType
from typing import Any, Self

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.batching import IndependentTxns, Txn
from magnetar.metadata.backends.etcd_channel import (
    LEASE_GRANT,
    MEMBER_LIST,
    RANGE,
    STATUS,
    TXN,
    Compacted,
    EtcdChannel,
    Exhausted,
    Method,
    NoMetadataStore,
    NotPermitted,
    ResponseT,
    Times,
)
from magnetar.metadata.backends.etcd_codec import (
    PAGE_KEYS_FIRST,
    BadResponse,
    Paging,
    batch_of_ranges,
    batch_of_txns,
    get_request,
    get_result,
    range_request,
    range_responses,
    range_result,
    txn_request,
    txn_result,
    txn_results,
)
from magnetar.metadata.backends.etcd_endpoints import is_encrypted, parse_endpoints
from magnetar.metadata.backends.etcd_lease import EtcdLease
from magnetar.metadata.backends.etcd_login import EtcdUser
from magnetar.metadata.backends.etcd_watch import EtcdWatch
from magnetar.metadata.backends.leases import check_ttl
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX
from magnetar.metadata.store import (
    Compare,
    KeyValue,
    MetadataError,
    MetadataUnavailable,
    Operation,
    Put,
    RangeResult,
    TxnResult,
    check_txn,
)
from magnetar.rpc.address import is_loopback_address
from magnetar.rpc.channel import ChannelTls
from magnetar.runtime.batcher import AnyRequests, Batcher, BatchRejected

OPEN_S = 10.0
OPEN_POLL_S = 0.05
RANGE_RESTARTS_MAX = 5
OWN_SERVER_VERSION = "3.5.0"
"""The version that Magnetar's metadata server reports. Unlike a member of etcd, it has no address for peers."""

CALLS_MAX = 64
"""The maximum number of reads and transactions in flight, counting a batch once.

A server refuses streams beyond its limit for one connection, and the watches and leases need streams too.
"""

UNFINISHED_MAX = 64
"""The number of ranges for which the store remembers how to continue."""


def clock_with_suspensions() -> float:
    """Returns a time in seconds that keeps advancing while the system is suspended, like the store's lease clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class EtcdMetadata:
    """The etcd implementation of `store.MetadataStore`. Create it with `open`."""

    def __init__(self, channel: EtcdChannel) -> None:
        self._channel = channel
        self._unfinished: dict[tuple[str, str], Paging] = {}
        """How to continue each range that has reached its limit, by its prefix and its last key."""
        self._watches: set[EtcdWatch] = set()
        self._leases: set[EtcdLease] = set()
        self._slots = asyncio.Semaphore(CALLS_MAX)
        self._reads = Batcher[pb.RangeRequest, pb.RangeResponse](self._read_one, self._read_all, AnyRequests)
        self._txns = Batcher[Txn, TxnResult](self._txn_one, self._txn_all, IndependentTxns)

    @classmethod
    async def open(
        cls,
        url: str,
        *,
        open_s: float = OPEN_S,
        times: Times | None = None,
        rng: random.Random | None = None,
        clock: Callable[[], float] = clock_with_suspensions,
        tls: Callable[[], ChannelTls] | None = None,
        known_key: str = CLUSTERS_PREFIX,
        user: EtcdUser | None = None,
    ) -> Self:
        """Connects to the first usable endpoint in `etcd://host:port[,host:port]`.

        Args:
            tls: Returns the current certificate of this process. Required for `etcds://`.
            known_key: A key that this process may read if etcd has authentication enabled.
            user: The user as which to log in if etcd requires that.

        Raises:
            MetadataUnavailable: No usable endpoint was found within `open_s`.
            NoMetadataStore: No endpoint will ever be usable. Raised as soon as this is certain.
            MetadataError: There is another problem that an operator must fix.
        """
        if is_encrypted(url) and tls is None:
            raise MetadataError(f"etcds:// needs a certificate: set tls_dir, or use etcd:// address=`{url}`")
        channel = EtcdChannel(
            parse_endpoints(url),
            times or Times(),
            rng=rng or random.Random(),
            clock=clock,
            tls=tls if is_encrypted(url) else None,
            known_key=known_key,
            user=user,
        )
        store = cls(channel)
        try:
            await store._await_endpoint(open_s)
            await store.get(known_key)
        except NotPermitted as rejection:
            await store.close()
            raise MetadataError(str(rejection)) from None
        except BaseException:
            await store.close()
            raise
        return store

    @property
    def may_be_replaced(self) -> bool:
        """Whether this connection has ever refused a store. Only a new connection can read such a store."""
        return self._channel.may_be_replaced

    async def get(self, key: str) -> KeyValue | None:
        self._channel.check_open()
        if not key:
            return None
        response = await self._reads.ask(get_request(key))
        with _checked():
            return get_result(response, key)

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        for _ in range(RANGE_RESTARTS_MAX):
            try:
                return await self._range(prefix, after, limit)
            except Compacted:
                continue
        raise MetadataUnavailable(
            "the metadata store compacts its history faster than a range can be read: make etcd keep more history "
            f"(--auto-compaction-retention): prefix=`{prefix}`"
        )

    async def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]:
        """Yields all keys under the prefix as of one revision, page by page. Raises MetadataUnavailable."""
        try:
            async for page in self._pages(prefix, "", 0):
                yield page
        except Compacted:
            raise MetadataUnavailable(
                "the metadata store compacts its history faster than it can be read: make etcd keep more history "
                f"(--auto-compaction-retention): prefix=`{prefix}`"
            ) from None

    async def _range(self, prefix: str, after: str, limit: int) -> RangeResult:
        items: list[KeyValue] = []
        async for page in self._pages(prefix, after, limit):
            items += page.items
        return RangeResult(tuple(items), page.revision, page.more)

    async def _pages(self, prefix: str, after: str, limit: int) -> AsyncIterator[RangeResult]:
        """Yields one or more pages of keys. Every page is read at the revision of the first page.

        `more` is set on the last page if the limit was reached.
        """
        paging, revision, count = self._unfinished.pop((prefix, after), None) or Paging(prefix), 0, 0
        while True:
            asked = min(paging.page_keys, limit - count) if limit else paging.page_keys
            read = self._reads.ask if asked <= PAGE_KEYS_FIRST and not revision else self._read_one
            try:
                response = await read(range_request(paging.within, after, asked, revision))
            except Exhausted:
                if asked == 1:
                    raise
                paging.page_keys = asked // 2
                continue
            if not response.more and paging.widen():
                continue
            with _checked():
                page = range_result(response, paging.within, after, asked)
            revision = revision or page.revision
            count += len(page.items)
            yield replace(page, revision=revision)
            if not page.more:
                return
            after = page.items[-1].key
            paging.advance(page.items, response.count)
            if count == limit:
                self._unfinished[prefix, after] = paging
                if len(self._unfinished) > UNFINISHED_MAX:
                    del self._unfinished[next(iter(self._unfinished))]
                return

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        check_txn(compares, operations)
        self._channel.check_open()
        # Copied, because the caller may change its lists while the request waits.
        txn = Txn(tuple(compares), tuple(operations))
        return await (self._txns.ask if operations and not _uses_lease(txn) else self._txn_one)(txn)

    async def _txn_one(self, txn: Txn) -> TxnResult:
        request = txn_request(*txn)
        ask = self._channel.ask if _uses_lease(txn) else self._ask
        response = await ask(TXN, request, repeatable=not txn.operations)
        with _checked():
            return txn_result(response, request)

    async def _txn_all(self, txns: Sequence[Txn]) -> list[TxnResult]:
        batch = batch_of_txns([txn_request(*txn) for txn in txns])
        try:
            response = await self._ask(TXN, batch, repeatable=False)
        except MetadataError as error:
            if _was_rejected(error):
                raise BatchRejected from error
            raise
        with _checked():
            return txn_results(response, batch)

    async def _read_one(self, request: pb.RangeRequest) -> pb.RangeResponse:
        return await self._ask(RANGE, request, repeatable=True)

    async def _read_all(self, requests: Sequence[pb.RangeRequest]) -> list[pb.RangeResponse]:
        batch = batch_of_ranges(requests)
        try:
            response = await self._ask(TXN, batch, repeatable=True)
        except MetadataError as error:
            if _was_rejected(error) or isinstance(error, Exhausted):
                raise BatchRejected from error
            raise
        with _checked():
            return range_responses(response, batch)

    async def _ask(self, method: Method[ResponseT], request: Any, *, repeatable: bool) -> ResponseT:
        """Like `EtcdChannel.ask`, but first waits until fewer than CALLS_MAX calls are in flight."""
        try:
            async with asyncio.timeout(self._channel.times.call_s if self._slots.locked() else None):
                await self._slots.acquire()
        except TimeoutError:
            raise MetadataUnavailable(
                f"the metadata store does not keep up with this server's requests: check its load: calls=`{CALLS_MAX}`"
            ) from None
        try:
            return await self._channel.ask(method, request, repeatable=repeatable)
        finally:
            self._slots.release()

    def watch(self, prefix: str, *, from_revision: int) -> EtcdWatch:
        watch = EtcdWatch(self._channel, prefix, from_revision, self._watches.discard)
        self._watches.add(watch)
        return watch

    async def grant_lease(self, ttl_s: float) -> EtcdLease:
        """Grants a lease. The TTL is rounded up to whole seconds, and etcd may raise it to its own minimum."""
        check_ttl(ttl_s)
        self._channel.check_open()
        # A retry is harmless. If the first request granted a lease and its response was lost, that lease has no keys
        # and simply expires.
        response, sent_at = await self._channel.ask_timed(
            LEASE_GRANT, pb.LeaseGrantRequest(ttl=math.ceil(ttl_s)), repeatable=True
        )
        if response.error or not response.id or response.ttl < 1:
            raise MetadataUnavailable(
                f"the metadata store did not grant a lease: reason=`{response.error}` ttl=`{response.ttl}`"
            )
        lease = EtcdLease(self._channel, response.id, response.ttl, sent_at)
        self._leases = {held for held in self._leases if not held.lost} | {lease}
        return lease

    async def is_open_metadata_server(self) -> bool:
        """Returns whether the store is Magnetar's metadata server, with an open port. Raises MetadataError.

        A server before 0.7.0 does not say so, and is judged by its URLs.
        """
        self._channel.check_open()
        response = await self._channel.ask(MEMBER_LIST, pb.MemberListRequest(), repeatable=True)
        return any(
            member.is_open if member.HasField("is_open") else any(map(_is_open_url, member.client_urls))
            for member in response.members
            if member.HasField("is_open") or (member.name == "magnetar" and not member.peer_urls)
        )

    async def advertised_urls(self) -> list[str]:
        """Returns the client URLs of the store's members. Raises MetadataError."""
        self._channel.check_open()
        response = await self._channel.ask(MEMBER_LIST, pb.MemberListRequest(), repeatable=True)
        return [url for member in response.members for url in member.client_urls]

    async def failing_endpoints(self) -> dict[str, str]:
        """Returns the configured endpoints that cannot be used now, each with the reason."""
        return await self._channel.failing_endpoints()

    async def etcd_versions(self) -> dict[str, str]:
        """Returns the release of etcd at each endpoint, as far as it is known. Call `failing_endpoints` first.

        The result is empty for Magnetar's metadata server, which reports only the version of the API that it offers.
        """
        versions = dict(sorted(self._channel.versions.items()))
        if set(versions.values()) != {OWN_SERVER_VERSION}:
            return versions
        with suppress(MetadataError):
            response = await self._channel.ask(MEMBER_LIST, pb.MemberListRequest(), repeatable=True)
            if any(member.peer_urls for member in response.members):
                return versions
        return {}

    async def space(self) -> tuple[int, int] | None:
        """Returns the bytes in use and the quota of the connected member. The quota is 0 if etcd does not report it.

        The result is None for an older metadata server, which has no quota. Raises MetadataError.
        """
        self._channel.check_open()
        status = await self._channel.ask(STATUS, pb.StatusRequest(), repeatable=True)
        if not status.db_size_quota_bytes and not await self.etcd_versions():
            return None
        return status.db_size_in_use_bytes, max(0, status.db_size_quota_bytes)

    async def close(self) -> None:
        """Ends watches, and stops renewing leases, which then expire at the server."""
        for lease in self._leases:
            await lease.end()
        await self._channel.close()
        for watch in list(self._watches):
            await watch.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def _await_endpoint(self, open_s: float) -> None:
        """Waits for a connection, but raises before the timeout if no endpoint can ever be used."""
        waiting = asyncio.ensure_future(self._channel.connected(open_s))
        try:
            while not (await asyncio.wait({waiting}, timeout=OPEN_POLL_S))[0]:
                if self._channel.is_unusable():
                    raise NoMetadataStore(self._channel.explain())
            await waiting
        finally:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)


def _uses_lease(txn: Txn) -> bool:
    return any(isinstance(operation, Put) and operation.lease_id for operation in txn.operations)


def _was_rejected(error: MetadataError) -> bool:
    """Returns whether the error proves that the request was not applied."""
    return isinstance(error, NotPermitted) or not isinstance(error, MetadataUnavailable)


@contextmanager
def _checked() -> Iterator[None]:
    try:
        yield
    except BadResponse as error:
        raise MetadataUnavailable(f"the metadata store sent an invalid response: reason=`{error}`") from error


def _is_open_url(url: str) -> bool:
    return url.startswith("http://") and not is_loopback_address(url.removeprefix("http://"))
