"""Calls from one broker to another. They use the same services as clients do, and have a timeout."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar
from weakref import WeakKeyDictionary

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.node.rpc import RpcError, as_registered, unavailable
from magnetar.rpc.addressing import target_metadata
from magnetar.rpc.channel import Channel, error_of, open_channel
from magnetar.runtime.tasks import is_cancelled
from magnetar.v1 import admin_pb2, common_pb2, geo_admin_pb2

ADMIN_SERVICE = f"/{admin_pb2.DESCRIPTOR.services_by_name['AdminService'].full_name}/"
GEO_ADMIN_SERVICE = f"/{geo_admin_pb2.DESCRIPTOR.services_by_name['GeoAdminService'].full_name}/"

CALL_S = 5.0
"""Timeout for a call to another broker, which may have to open a shard first."""

PEERS_MAX = 64
"""Maximum number of open connections. Beyond this, the least recently used connection is closed."""

CLOSE_S = 1.0
"""Grace period for in-flight calls on a connection that is evicted."""

REFUSED_S = 0.25
"""A channel that has been refused, or has led to another server, for this long is replaced at its next use.

gRPC would fail calls until its next attempt to reconnect, up to a second after the broker is back. It does not
resolve a name again while its connection works.
"""

ResponseT = TypeVar("ResponseT", bound=Message)


class NoResponse(RpcError):
    """A call to another broker failed without a response from that broker."""

    def __init__(self, address: str, cause: str) -> None:
        message = f"another broker does not respond: try again (cause=`{cause}` broker=`{address}`)"
        super().__init__(common_pb2.ERROR_REASON_UNAVAILABLE, message, retry_after_ms=RETRY_AFTER_MS)
        self.cause = cause

    @property
    def is_refused(self) -> bool:
        """Whether nothing listens at the broker's address. gRPC reports this only as text."""
        return "connection refused" in self.cause.lower()


class WrongServer(RpcError):
    """Another server answers at a broker's address, which says nothing about the broker itself."""

    def __init__(self, message: str) -> None:
        super().__init__(common_pb2.ERROR_REASON_UNAVAILABLE, message, retry_after_ms=RETRY_AFTER_MS)


class Peers:
    """Connections to other brokers, opened at first use. Callers pass addresses of registered brokers only."""

    def __init__(
        self,
        connect: Callable[[str], Channel] = open_channel,
        route: Callable[[str], str] = as_registered,
        target: Callable[[str], common_pb2.CallTarget] | None = None,
    ) -> None:
        """`route` maps a broker's registered address to the address to connect to, and `target` to who must answer."""
        self._target = target
        self._connect = connect
        self._route = route
        self._channels: OrderedDict[str, Channel] = OrderedDict()
        self._refused_at: WeakKeyDictionary[Channel, float] = WeakKeyDictionary()

    async def call(
        self, address: str, method: str, request: Message, response: type[ResponseT], timeout_s: float = CALL_S
    ) -> ResponseT:
        """Calls `method`, given as `/package.Service/Method`, on another broker.

        Raises RpcError with the other broker's error, with UNAVAILABLE, or with UNSUPPORTED_VERSION if that broker does
        not know the method.
        """
        channel = await self._channel(address)
        options = {} if self._target is None else {"metadata": target_metadata(self._target(address))}
        try:
            data: bytes = await channel.unary_unary(method)(request.SerializeToString(), timeout=timeout_s, **options)
            self._refused_at.pop(channel, None)
            return response.FromString(data)
        except grpc.aio.AioRpcError as error:
            refused = _refused(address, error)
            if isinstance(refused, WrongServer) or (isinstance(refused, NoResponse) and refused.is_refused):
                self._refused_at.setdefault(channel, asyncio.get_running_loop().time())
            raise refused from None
        except DecodeError:
            raise unavailable(
                f"the response of another broker is damaged: check its version (broker=`{address}`)"
            ) from None
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            raise unavailable(f"another broker cancelled the call: try again (broker=`{address}`)") from None

    async def accepts_connection(self, address: str, timeout_s: float) -> bool:
        """Returns whether the broker completes the HTTP/2 handshake of a new connection within this time."""
        channel = self._connect(self._route(address))
        try:
            async with asyncio.timeout(timeout_s):
                await channel.channel_ready()
        except TimeoutError:
            return False
        finally:
            await channel.close()
        return True

    async def close(self) -> None:
        channels, self._channels = self._channels, OrderedDict()
        for channel in channels.values():
            await channel.close()

    async def _channel(self, registered: str) -> Channel:
        address = self._route(registered)
        known, now_s = self._channels.get(address), asyncio.get_running_loop().time()
        if known is not None and now_s - self._refused_at.get(known, now_s) > REFUSED_S:
            await self._channels.pop(address).close(CLOSE_S)
        while address not in self._channels:
            self._channels[address] = self._connect(address)
            if len(self._channels) > PEERS_MAX:
                _, oldest = self._channels.popitem(last=False)
                await oldest.close(CLOSE_S)  # Other calls may evict connections during this wait.
        self._channels.move_to_end(address)
        return self._channels[address]


def _refused(address: str, error: grpc.aio.AioRpcError) -> RpcError:
    sent = error_of(error)
    if sent is not None and sent.reason == common_pb2.ERROR_REASON_WRONG_SERVER:
        return WrongServer(f"{sent.message} (broker=`{address}`)")
    if sent is not None:
        return RpcError(sent.reason, sent.message, owner=sent.owner, retry_after_ms=sent.retry_after_ms)
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return RpcError(
            common_pb2.ERROR_REASON_UNSUPPORTED_VERSION,
            f"another broker runs an older version, which does not know this call: upgrade it (broker=`{address}`)",
        )
    return NoResponse(address, error.details() or "no details")
