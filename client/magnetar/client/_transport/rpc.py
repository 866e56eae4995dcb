"""The client's RPC layer: byte-level calls and streams to brokers, implemented with gRPC."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import grpc
import grpc.aio

from magnetar.client._core import forks, inherited_sockets
from magnetar.client._core.real_time import is_wall_clock_replaced
from magnetar.client._transport.broker_error import (
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNSUPPORTED,
    BrokerError,
    ClientEnded,
    unavailable,
    wrong_server,
)
from magnetar.client._transport.credentials import Credentials, TokenSource
from magnetar.client._transport.identities import Identities
from magnetar.client._transport.tls import diagnose_tls
from magnetar.rpc.address import BROKER_PORT
from magnetar.rpc.addressing import CallMetadata, identity_of, target_metadata
from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, error_of, open_channel, other_protocol
from magnetar.rpc.version import VERSION
from magnetar.runtime.tasks import TaskSet, is_cancelled
from magnetar.v1 import common_pb2
from magnetar.v1.common_pb2 import BrokerIdentity, CallTarget
from magnetar.wire.grpc_experiments import older_engine, without_notices

CLOSE_S_MAX = 1.0
"""How long to wait for gRPC to finish a call that the client has cancelled."""

PROBE_S = 2.0
"""The timeout for probing whether a server is a broker."""

PING_TIMEOUT_MS = 120_000
"""On a slow link, a ping waits behind large messages. The keepalive timeout detects a broker whose host is gone."""

_OWN_OPTIONS = {
    # After a broker's restart, gRPC's delay uses up part of the second in which consumers must reconnect.
    "grpc.max_reconnect_backoff_ms": 250,
    "grpc.keepalive_timeout_ms": inherited_sockets.KEEPALIVE_TIMEOUT_MS,
    "grpc.http2.ping_timeout_ms": PING_TIMEOUT_MS,
}
CLIENT_OPTIONS = tuple((dict(CHANNEL_OPTIONS) | _OWN_OPTIONS).items())

CHANNELS_MAX = 256
"""Beyond this many addresses, the oldest channel is replaced. Each deployment may give the brokers new addresses."""

REPLACED_CHANNELS_MAX = 256
"""How many replaced channels are remembered for closing. Older ones disconnect when they are idle."""

DISCONNECT_S = 1.0
"""How long the calls on a channel to the wrong server may continue. An address gets one new channel in this time."""

PROXY_LIMIT_BYTES_MIN = 1_000_000
"""A stream that is reset before it has sent this much has hardly met a size limit. The default of nginx is 1 MiB."""

HUNG_UP = ("socket closed", "handshake failed", "reset by peer", "verification check failed")
"""Phrases in gRPC errors for a connection that closed before use, which happens if only one side uses TLS."""

NO_ANSWER = "no broker answers"
"""The beginning of the error for an address to which no connection can be made."""
START_ONE = "start one, or connect to another one"

BROKER_SERVICE = "/magnetar.v1.BrokerService/"
ADMIN_SERVICE = "/magnetar.v1.AdminService/"
ACCESS_SERVICE = "/magnetar.v1.AccessService/"
SCHEMA_SERVICE = "/magnetar.v1.SchemaService/"
TRANSACTION_SERVICE = "/magnetar.v1.TransactionService/"


class RpcStream(Protocol):
    """One bidirectional call, for one task that reads and one that writes. Every failure is a BrokerError."""

    async def write(self, frame: bytes) -> None: ...

    async def read(self) -> bytes | None:
        """The next frame; None when the broker sends no more."""

    async def close(self) -> None:
        """Cancel the call. On return it has nothing left in the event loop."""


class BrokerRpc(Protocol):
    """Calls and streams to brokers, by address."""

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        """Sends a request and returns the response. Raises BrokerError on failure."""

    def stream(self, address: str, method: str) -> RpcStream: ...

    def responses(self, address: str, method: str, request: bytes) -> RpcStream:
        """A call with one request and a stream of responses."""

    async def close(self) -> None: ...


class GrpcRpc:
    """One channel for each broker, opened at the first call to it. Raises ClientClosed where gRPC does not work.

    All connections are encrypted, or none. Each call names the broker for which it is meant: its `target` or, by
    default, the broker that `identities` expects at the address. If that broker is not there, the channel is replaced.
    """

    _has_started_grpc = False

    def __init__(self, credentials: Credentials = Credentials()) -> None:
        forks.check()
        self._credentials = credentials
        self._channels: dict[str, Channel] = {}
        self._replaced: deque[Channel] = deque(maxlen=REPLACED_CHANNELS_MAX)
        self.is_closed = False
        self._disconnecting: set[str] = set()
        self._tasks = TaskSet()
        self.identities = Identities()

    def configure(self, servers: Sequence[str]) -> None:
        """Sets the addresses that the application has named."""
        self.identities = Identities(servers)

    @property
    def tls(self) -> ChannelTls | None:
        return self._credentials.tls

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        return await self._call(address, method, request, timeout_s, None)

    async def _call(
        self, address: str, method: str, request: bytes, timeout_s: float, target: CallTarget | None
    ) -> bytes:
        time = asyncio.get_running_loop().time
        deadline = time() + timeout_s
        try:
            response: bytes = await self._ask(address, method, request, timeout_s, target)
        except BrokerError as refused:
            self._failed(address, target, refused)
            left_s = min(PROBE_S, deadline - time())
            own = self._credentials
            if refused.hung_up and (problem := await diagnose_tls(address, own.tls, own.certificate, left_s)):
                raise BrokerError(UNAVAILABLE, problem, no_broker=True) from None
            if refused.reason != UNSUPPORTED or await self._is_broker(address):
                raise
        else:
            return response
        raise BrokerError(
            UNAVAILABLE,
            "this is the port of another server, such as a bookie or etcd: use a broker's port, by default "
            f"{BROKER_PORT} (address=`{address}`)",
            no_broker=True,
        )

    async def _is_broker(self, address: str) -> bool:
        """Returns whether the server implements a method that every broker implements."""
        try:
            await self._ask(address, BROKER_SERVICE + "Resolve", b"", PROBE_S, None)
        except BrokerError as refused:
            return refused.reason != UNSUPPORTED
        return True

    async def _ask(self, address: str, method: str, request: bytes, timeout_s: float, target: CallTarget | None) -> Any:
        """Sends a request. If the broker rejects the token, retries once with a newer token, if there is one."""
        source, named = self._credentials.token, self._naming(address, method, target)
        if source is None:
            return await self._send(address, method, request, timeout_s, named)
        time = asyncio.get_running_loop().time
        deadline = time() + timeout_s
        token = await _within(timeout_s, source.current())
        try:
            return await self._send(address, method, request, deadline - time(), named + bearing(token))
        except BrokerError as refused:
            if refused.reason != UNAUTHENTICATED:
                raise
            newer = await _within(deadline - time(), source.instead_of(token))
            if newer == token:
                raise
        return await self._send(address, method, request, deadline - time(), named + bearing(newer))

    async def _send(self, address: str, method: str, request: bytes, timeout_s: float, metadata: CallMetadata) -> Any:
        # Do not store gRPC objects in local variables, which a traceback would keep alive (see `_outcome`).
        if is_wall_clock_replaced():
            # gRPC would add the timeout to the replaced clock, and compare the sum with the real clock.
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    return await self._response(
                        self._channel(address).unary_unary(method)(request, metadata=metadata), address
                    )
            raise _no_response(f"broker=`{address}`")
        return await self._response(
            self._channel(address).unary_unary(method)(request, timeout=timeout_s, metadata=metadata), address
        )

    async def _response(self, call: Any, address: str) -> Any:
        """Returns the response of a unary call, and records who has answered."""
        try:
            response = await _outcome(call, address)
        except BrokerError as refused:
            if refused.identity is not None:
                self._answered(address, refused.identity)
            raise
        else:
            identity = identity_of(await _outcome(call.trailing_metadata(), address))
            self._answered(address, identity or BrokerIdentity())
            return response
        finally:
            del call

    def _answered(self, address: str, identity: BrokerIdentity) -> None:
        self.identities.answered(address, identity)

    def stream(self, address: str, method: str) -> RpcStream:
        return self._stream(address, method, None)

    def _stream(self, address: str, method: str, target: CallTarget | None) -> GrpcStream:
        self._channel(address)
        named = self._naming(address, method, target)
        return GrpcStream(
            address,
            lambda token: self._channel(address).stream_stream(method)(metadata=named + token),
            self._credentials.token,
            partial(self._failed, address, target),
        )

    def responses(self, address: str, method: str, request: bytes) -> RpcStream:
        self._channel(address)
        named = self._naming(address, method, None)
        return GrpcStream(
            address,
            lambda token: self._channel(address).unary_stream(method)(request, metadata=named + token),
            self._credentials.token,
            partial(self._failed, address, None),
        )

    def _naming(self, address: str, method: str, target: CallTarget | None) -> CallMetadata:
        return target_metadata(target or self.identities.target(address, method))

    def _failed(self, address: str, target: CallTarget | None, refused: BrokerError) -> None:
        if refused.wrong_server and (target is None or target.address == address):
            self.disconnect(address)

    def disconnect(self, address: str) -> None:
        """Makes the next call resolve the address and connect again, which gRPC does not while a connection works."""
        if address in self._channels and address not in self._disconnecting:
            self._disconnecting.add(address)
            self._retire(address)

    def _retire(self, address: str) -> None:
        self._replaced.append(self._channels.pop(address))
        self._tasks.spawn(self._close_later(address, self._replaced[-1]), f"disconnect {address}")

    async def _close_later(self, address: str, channel: Channel) -> None:
        with suppress(asyncio.CancelledError):  # The traceback would keep the channel alive.
            await asyncio.sleep(DISCONNECT_S)
            self._disconnecting.discard(address)
            await channel.close()

    def is_connected(self, address: str) -> bool:
        channel = self._channels.get(address)
        return isinstance(channel, grpc.aio.Channel) and channel.get_state() is grpc.ChannelConnectivity.READY

    def end_backoff(self, address: str) -> None:
        """Makes the next call connect at once. gRPC would fail calls until its own next attempt to reconnect."""
        channel = self._channels.get(address)
        if isinstance(channel, grpc.aio.Channel) and channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._retire(address)

    async def close(self) -> None:
        self.is_closed = True
        channels, self._channels = [*self._channels.values(), *self._replaced], {}
        self._replaced.clear()
        async with AsyncExitStack() as closing:
            closing.callback(forks.disconnected, self)
            for channel in channels:
                closing.push_async_callback(channel.close)
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _channel(self, address: str) -> Channel:
        if self.is_closed:
            raise ClientEnded
        own = self._credentials
        if own.files is not None and (tls := own.files.current()) != own.tls:
            # A gRPC channel cannot change its certificates. The old channels stay open for their streams.
            self._replaced.extend(self._channels.values())
            self._credentials, self._channels = replace(own, tls=tls), {}
        channel = self._channels.get(address)
        if channel is None:
            forks.connects(self)
            channel = self._channels[address] = self._open(address)
            if len(self._channels) > CHANNELS_MAX:
                self._replaced.append(self._channels.pop(next(iter(self._channels))))
        return channel

    def _open(self, address: str) -> Channel:
        with ExitStack() as settings:
            settings.enter_context(forks.starting_poller())
            if not GrpcRpc._has_started_grpc:
                settings.enter_context(older_engine())
                settings.enter_context(without_notices())
            channel: Channel = open_channel(address, CLIENT_OPTIONS, self._credentials.tls)
        GrpcRpc._has_started_grpc = True
        return channel


async def _within(seconds: float, token: Awaitable[str]) -> str:
    """Waits for a token. Raises BrokerError on timeout."""
    try:
        async with asyncio.timeout(seconds):
            return await token
    except TimeoutError:
        raise unavailable("the function for token= has not returned in time") from None


def bearing(token: str) -> CallMetadata:
    """Returns the call metadata that carries this token."""
    return (("authorization", f"Bearer {token}"),)


class GrpcStream:
    """A grpc.aio call with a stream of responses. The call starts on the first write or read.

    When its token expires, the stream ends, and the client opens another stream with a newer token, as after a lost
    connection. If there is no newer token, the next unary call fails with the authentication error.
    """

    def __init__(
        self,
        address: str,
        begin: Callable[[CallMetadata], Any],
        source: TokenSource | None,
        failed: Callable[[BrokerError], None],
    ) -> None:
        self._address = address
        self.failed = failed
        self._begin: Callable[[CallMetadata], Any] | None = begin
        """Starts the call. None once the call has started or the stream is closed."""
        self._source = source
        self._token = ""
        self._call: Any = None
        """The gRPC call. None before it starts and after it is closed."""
        self._has_responded = False
        self._written_bytes = 0
        self._proxy = ""
        """The product that a proxy has named in the response's headers. Brokers name none."""

    async def write(self, frame: bytes) -> None:
        if self._call is None:
            await self._start()
        self._written_bytes += len(frame)
        try:
            if self._call.done():  # A write would not report the status with which the server has ended the call.
                await self.read()
            await _outcome(self._call.write(frame), self._address)
        except BrokerError as refused:
            self.failed(refused)
            raise self._or_size_limit(refused) from None

    async def read(self) -> bytes | None:
        if self._call is None:
            await self._start()
        try:
            frame = await _outcome(self._call.read(), self._address)
        except BrokerError as refused:
            self.failed(refused)
            if refused.reason == UNAUTHENTICATED and await self._can_continue():
                raise unavailable(refused.message) from None
            raise self._or_size_limit(refused) from None
        if not self._has_responded and self._call is not None:
            self._proxy = dict([*await _outcome(self._call.initial_metadata(), self._address)]).get("server", "")
        self._has_responded = True
        return None if frame is grpc.aio.EOF else bytes(frame)

    def _or_size_limit(self, refused: BrokerError) -> BrokerError:
        """A proxy that has begun its response can only reset the stream when the requests exceed its limit."""
        is_reset = not refused.is_response and "status=`INTERNAL`" in refused.message
        if is_reset and self._proxy and self._written_bytes >= PROXY_LIMIT_BYTES_MIN:
            return _size_limit(f"proxy=`{self._proxy}` sent_bytes=`{self._written_bytes}` address=`{self._address}`")
        return refused

    def cancel(self) -> None:
        """Makes the reader and the writer fail as if the connection had broken."""
        if self._call is not None:
            self._call.cancel()

    async def close(self) -> None:
        self._begin = None
        call, self._call = self._call, None
        if call is None:
            return
        call.cancel()
        with suppress(TimeoutError, asyncio.CancelledError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await call.code()

    async def _start(self) -> None:
        """Starts the call unless it has started. Raises BrokerError if the stream is closed."""
        if self._begin is not None and self._source is not None:
            self._token = await self._source.current()
        begin, self._begin = self._begin, None
        if begin is not None:
            self._call = begin(bearing(self._token) if self._token else ())
        if self._call is None:
            raise _broken(self._address)

    async def _can_continue(self) -> bool:
        """Returns whether the broker might accept a new stream after this authentication failure."""
        return self._has_responded or (
            self._source is not None and await self._source.instead_of(self._token) != self._token
        )


async def _outcome(work: Awaitable[Any], address: str) -> Any:
    """Returns the result of a call, converting every failure to a BrokerError.

    No error may refer to a gRPC object, even through its traceback. The error may outlive the client, and would then
    keep gRPC running (see `_core/forks.py`).
    """
    try:
        return await work
    except grpc.aio.AioRpcError as error:
        refused = refused_by(address, error)
    except asyncio.InvalidStateError:
        refused = _broken(address)
    except asyncio.CancelledError as error:
        if is_cancelled():
            error.__traceback__ = None
            raise
        refused = _broken(address)
    finally:
        del work
    raise refused


def _broken(address: str) -> BrokerError:
    return unavailable(f"the connection broke (broker=`{address}`)")


def _size_limit(detail: str) -> BrokerError:
    refused = unavailable(
        "a proxy has ended the call, probably at its size limit for requests: remove that limit, in nginx with "
        f"`client_max_body_size 0` ({detail})"
    )
    refused.by_proxy = True
    return refused


def _no_response(detail: str) -> BrokerError:
    return BrokerError(
        UNAVAILABLE,
        "no response in time, so the call may or may not have been carried out: `magnetar cluster health` shows "
        f"whether the broker, bookies or the metadata store are missing ({detail})",
        silence=True,
    )


def _sent_by(address: str, sent: common_pb2.Error) -> BrokerError:
    if sent.reason == common_pb2.ERROR_REASON_WRONG_SERVER:
        return wrong_server(sent.message, address)
    if sent.reason == common_pb2.ERROR_REASON_RELAY_FAILED:
        return unavailable(f"{sent.message} (relay=`{address}`)")
    return BrokerError.of(sent)


def refused_by(address: str, error: grpc.aio.AioRpcError) -> BrokerError:
    """Returns the error that the broker sent or, if it sent none, an error based on the gRPC status."""
    sent = error_of(error)
    if sent is not None:
        refused = _sent_by(address, sent)
        refused.identity = identity_of(error.trailing_metadata())
        return refused
    detail = f"{error.details() or 'no details'} (broker=`{address}` status=`{error.code().name}`)"
    if "status: 413" in detail:
        return _size_limit(detail)
    match error.code():
        case grpc.StatusCode.UNIMPLEMENTED:
            return BrokerError(
                common_pb2.ERROR_REASON_UNSUPPORTED_VERSION,
                f"the broker is too old for this client and does not know the call: upgrade it to {VERSION}, or use a "
                f"client of its version ({detail})",
            )
        case grpc.StatusCode.UNAUTHENTICATED:
            return BrokerError(UNAUTHENTICATED, detail)
        case grpc.StatusCode.PERMISSION_DENIED:
            return BrokerError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, detail)
        case grpc.StatusCode.INVALID_ARGUMENT:
            return BrokerError(common_pb2.ERROR_REASON_INVALID_ARGUMENT, detail)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return _no_response(detail)
        case grpc.StatusCode.UNAVAILABLE if spoken := other_protocol(error):
            return BrokerError(
                UNAVAILABLE,
                f"this port speaks {spoken} instead of gRPC: use a broker's client port, by default {BROKER_PORT}, "
                f"which is one below its HTTP port (address=`{address}`)",
                no_broker=True,
            )
        case grpc.StatusCode.UNAVAILABLE if "SETTINGS frame" in detail:
            return unavailable(
                f"a process listens at this address but does not respond: it hangs, or is not a broker ({detail})"
            )
        case grpc.StatusCode.UNAVAILABLE:
            return BrokerError(
                UNAVAILABLE,
                f"{NO_ANSWER}: {START_ONE} ({detail})",
                hung_up=any(words in detail.lower() for words in HUNG_UP),
            )
        case _:
            return unavailable(detail)
