"""Makes the calls of this package to a peer, and explains their errors to operators."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from google.protobuf.message import Message

from magnetar.broker.geo.callers import check_chosen, check_not_restored
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.catalog.errors import operation_refused
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.node.rpc import RpcError
from magnetar.shard.geo.peer import CALL_S
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_pb2 as pb

LONG_CALL_S = 30.0
"""The timeout of a call during which the peer makes calls of its own."""

SHOWN_MAX = 5
"""The maximum number of topics, subjects or ids that an error message lists."""

PeerRequest = (
    pb.ExchangeStateRequest
    | pb.ExchangeMarkerRequest
    | pb.ListDefinitionsRequest
    | pb.ListSubjectCopiesRequest
    | pb.RefreshDefinitionsRequest
    | pb.CopySchemasRequest
    | pb.DescribeStandbyRequest
)


class PeerFailed(RpcError):
    """A call to the peer failed, or the peer refused it."""

    def __init__(self, peer: str, cause: RpcError) -> None:
        is_conflict = cause.reason == common_pb2.ERROR_REASON_GEO_CONFLICT
        # Other reasons, such as NOT_AUTHORIZED, would make a client believe that its own request was wrong.
        reason = cause.reason if is_conflict else common_pb2.ERROR_REASON_UNAVAILABLE
        super().__init__(reason, f"a call to the peer {peer} failed: {cause.message}")


async def call_peer[ResponseT: Message](
    parts: ControlParts,
    peer: GeoPeer,
    request: PeerRequest,
    response: type[ResponseT],
    *,
    term: int = 0,
    timeout_s: float = CALL_S,
) -> ResponseT:
    """Fills in the request's sender and makes the call that belongs to the request. Raises RpcError."""
    instance = await parts.topics.geo.instance()
    request.sender.CopyFrom(pb.GeoSender(instance=instance, target_instance=peer.instance, term=term))
    try:
        connection = await parts.connections.with_context(peer.context)
        return await connection.call(request.DESCRIPTOR.name.removesuffix("Request"), request, response, timeout_s)
    except RpcError as refused:
        raise PeerFailed(peer.name, refused) from None


async def call_peer_of[ResponseT: Message](
    parts: ControlParts, record: GeoNamespace, request: PeerRequest, response: type[ResponseT]
) -> ResponseT:
    """Like `call_peer`, for the peer of a replicated namespace and with its term. A restored cluster is refused."""
    peer = await parts.connections.peer_of(record)
    check_not_restored(peer)
    check_chosen(record)
    return await call_peer(parts, peer, request, response, term=record.term, timeout_s=LONG_CALL_S)


@contextmanager
def refusing_without_peer() -> Iterator[None]:
    """Makes an admin request fail at once if the peer is unusable. Clients would retry UNAVAILABLE until a timeout."""
    try:
        yield
    except PeerFailed as failed:
        raise operation_refused(failed.message) from None


def shown(items: Sequence[object]) -> str:
    """Returns the first few items for an error message."""
    more = f" and {len(items) - SHOWN_MAX} more" if len(items) > SHOWN_MAX else ""
    return ", ".join(map(str, items[:SHOWN_MAX])) + more


class SharedRuns:
    """Lets concurrent callers share one run of some work. Each caller waits for a run that begins after its call.

    A thousand links that all need the same check therefore make one request, and they all fail after one timeout.
    """

    def __init__(self, work: Callable[[], Awaitable[None]]) -> None:
        self._work = work
        self._lock = asyncio.Lock()
        self._begun = self._finished = 0
        self._error: RpcError | None = None

    async def run(self) -> None:
        wanted = self._begun + 1
        async with self._lock:
            if self._finished < wanted:
                self._begun += 1
                try:
                    await self._work()
                    self._error = None
                except RpcError as refused:
                    self._error = refused
                self._finished = self._begun
            if self._error is not None:
                raise RpcError(self._error.reason, self._error.message, retry_after_ms=self._error.retry_after_ms)
