"""Calls from a broker to the brokers of another cluster."""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from magnetar.catalog.errors import RETRY_AFTER_MS, geo_conflict, operation_refused
from magnetar.catalog.geo_records import GeoRecords
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.geo.stamps import Stamps
from magnetar.v1 import common_pb2, geo_pb2

GEO_SERVICE = f"/{geo_pb2.DESCRIPTOR.services_by_name['GeoService'].full_name}/"

CALL_S = 10.0
"""The default timeout of a call. The other broker may have to open a shard first."""

REDIRECTS_MAX = 3
OWNERS_MAX = 100_000
"""The maximum number of the peer's shards whose owners a broker remembers."""

ResponseT = TypeVar("ResponseT", bound=Message)

_STAMPED_REQUESTS = (
    geo_pb2.ReplicateRequest,
    geo_pb2.ReportAcksRequest,
    geo_pb2.SyncSubscriptionsRequest,
    geo_pb2.CopySchemasRequest,
)
"""The requests whose contents the peer stores."""


class PeerTransport(Protocol):
    """Encrypted and authenticated connections to the brokers of another cluster."""

    @property
    def servers(self) -> Sequence[str]:
        """The addresses in the peer's context file. There is at least one."""

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        """Raises RpcError with the other broker's error, or with UNAVAILABLE if it does not respond."""

    async def close(self) -> None: ...


OpenTransport: TypeAlias = Callable[[str], Awaitable[PeerTransport]]
"""Creates the transport for the path of a context file. Raises RpcError(INVALID_ARGUMENT) if the file is unusable."""


class PeerConnection:
    """Makes the calls of GeoService to one peer.

    A call that fails is not repeated, because only the caller knows when to retry. The next call goes to another
    broker. All methods raise RpcError. After UNAVAILABLE, the peer may or may not have carried out the call.
    A call with a stamp (see `stamps.py`) may also raise MetadataError.
    """

    def __init__(self, transport: PeerTransport, stamps: Stamps) -> None:
        self._stamps = stamps
        self._transport = transport
        self._server = 0
        self._owners: OrderedDict[int, str] = OrderedDict()

    @property
    def addresses(self) -> str:
        """The comma-separated addresses in the peer's context file."""
        return ",".join(self._transport.servers)

    async def call(
        self, method: str, request: Message, response: type[ResponseT], timeout_s: float = CALL_S
    ) -> ResponseT:
        """Makes a call that any broker of the peer can handle."""
        data = await self._stamped(request)
        result = await self._call_at(self._some_server(), method, data, response, timeout_s)
        await self._receive_stamp(request, result)
        return result

    async def call_owner(
        self, shard_id: int, method: str, request: Message, response: type[ResponseT], timeout_s: float = CALL_S
    ) -> ResponseT:
        """Makes a call to the owner of one of the peer's shards, following NOT_OWNER responses that name the owner."""
        data = await self._stamped(request)
        address = self._owners.pop(shard_id, None) or self._some_server()
        redirects = 0
        while True:
            try:
                result = await self._call_at(address, method, data, response, timeout_s)
            except RpcError as refused:
                is_redirect = refused.reason == common_pb2.ERROR_REASON_NOT_OWNER and refused.owner
                if not is_redirect or redirects == REDIRECTS_MAX:
                    raise
                address, redirects = refused.owner, redirects + 1
            else:
                self._owners[shard_id] = address
                if len(self._owners) > OWNERS_MAX:
                    self._owners.popitem(last=False)
                await self._receive_stamp(request, result)
                return result

    async def check_large_messages(self) -> None:
        """Raises RpcError unless the peer confirms that it can store large messages."""
        if not (
            await self.call("GreetPeer", geo_pb2.GreetPeerRequest(), geo_pb2.GreetPeerResponse)
        ).takes_large_messages:
            raise operation_refused("the peer cannot store large messages yet: upgrade it, and raise its feature level")

    async def close(self) -> None:
        await self._transport.close()

    async def _stamped(self, request: Message) -> bytes:
        if isinstance(request, _STAMPED_REQUESTS):
            stamp = await self._stamps.issue(request.sender.target_instance)
            request.sender.MergeFrom(geo_pb2.GeoSender(stamp=stamp))
        return request.SerializeToString()

    async def _receive_stamp(self, request: Message, response: Message) -> None:
        sender, stamp = getattr(request, "sender", None), getattr(response, "stamp", None)
        if sender is not None and stamp is not None:
            await self._stamps.receive(sender.target_instance, stamp)

    def _some_server(self) -> str:
        servers = self._transport.servers
        return servers[self._server % len(servers)]

    async def _call_at(
        self, address: str, method: str, request: bytes, response: type[ResponseT], timeout_s: float
    ) -> ResponseT:
        try:
            return response.FromString(await self._transport.call(address, GEO_SERVICE + method, request, timeout_s))
        except DecodeError:
            raise unavailable(f"the peer's response is damaged: check its version (broker=`{address}`)") from None
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE and address == self._some_server():
                self._server += 1
            raise


class PeerConnections:
    """A broker's connections to all peers. Each is opened when it is first used."""

    def __init__(
        self, records: GeoRecords, open_transport: OpenTransport | None, stamps: Stamps, *, is_drill: bool = False
    ) -> None:
        self.stamps = stamps
        self._is_drill = is_drill
        self._records = records
        self._open_transport = open_transport
        self._connections: dict[str, PeerConnection] = {}
        """The connections by the path of their context file."""
        self._is_closed = False

    def check_allowed(self) -> None:
        """Raises RpcError if this broker neither calls other clusters nor responds to them."""
        if self._is_drill:
            raise geo_conflict(
                "a broker runs with drill=true, so it replicates nothing: restart it without that setting only if its "
                "cluster replaces the original"
            )

    async def to(self, record: GeoNamespace) -> tuple[PeerConnection, geo_pb2.GeoSender]:
        """Returns the connection to a namespace's peer, and the sender that the requests have to name.

        Raises RpcError or MetadataError.
        """
        peer = await self.peer_of(record)
        instance = await self._records.instance()
        # A failover in a restored cluster must not affect the peer, because the original cluster may still be running.
        term = 0 if peer.is_restored or record.is_restored else record.term
        sender = geo_pb2.GeoSender(instance=instance, target_instance=peer.instance, term=term)
        return await self.with_context(peer.context), sender

    async def peer_of(self, record: GeoNamespace) -> GeoPeer:
        """Raises RpcError(GEO_CONFLICT) if the peer was removed, or MetadataUnavailable."""
        peer = self._records.peers.get(record.peer) or await self._records.read_peer(record.peer)
        if peer is None:
            raise geo_conflict(
                "the namespace's peer was removed: add it again with `magnetar geo peer add` "
                f"(namespace=`{record.namespace}` peer=`{record.peer}`)"
            )
        return peer

    async def with_context(self, context: str) -> PeerConnection:
        """Returns the connection for a context file. Raises RpcError."""
        if context not in self._connections:
            connection = await self.open(context)
            if self._is_closed or self._connections.setdefault(context, connection) is not connection:
                await connection.close()
        if self._is_closed or context not in self._connections:
            raise unavailable("the broker is stopping: use another broker", retry_after_ms=RETRY_AFTER_MS)
        return self._connections[context]

    async def open(self, context: str) -> PeerConnection:
        """Reads a context file and returns a new connection, which the caller closes. Raises RpcError."""
        self.check_allowed()
        if self._open_transport is None:
            raise unavailable("this broker cannot connect to other clusters: use another broker")
        return PeerConnection(await self._open_transport(context), self.stamps)

    async def close(self) -> None:
        self._is_closed = True
        connections, self._connections = self._connections, {}
        for connection in connections.values():
            await connection.close()
