"""Relays a client's calls to a broker that the client cannot reach.

The relay gives a caller nothing that a direct connection would not give it:

1. The caller is authenticated and authorized for the method before the relay sees the call.
2. Only RELAYED_METHODS are relayed, and only to the address that a live broker has registered for the caller's kind of
   port. The hop is therefore encrypted exactly if the caller's connection is, and never ends at a port for servers.
3. The hop presents no certificate and carries the caller's token, so the other broker decides for itself.
4. Each connection of a caller gets its own hop, because limits count connections.
5. A caller on another host is not relayed to a loopback address.
6. The hop does not allow another one.

Frames are not parsed. The next frame of each direction is read when gRPC has accepted the previous one, so a stream
holds two frames and gRPC's windows, and a slow reader slows its writer down.
"""

import asyncio
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import grpc.aio

from magnetar.node.authorization import WITH_CERTIFICATES, Caller, PortKind, Resource, Rule, bearer_token
from magnetar.node.rpc import GONE, RpcError, RpcStatusError, ServerStream
from magnetar.node.server import PortCertificate
from magnetar.placement.cluster_view import ClusterView, address_at
from magnetar.rpc.address import is_loopback_address
from magnetar.rpc.addressing import PROBE_METHOD, RELAYED_METHODS, CallMetadata, target_metadata
from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, error_of, open_channel
from magnetar.runtime.tasks import TaskSet, is_cancelled
from magnetar.shard.metrics import RelayMetrics
from magnetar.v1 import common_pb2

CALLS_MAX = 4_000
HOPS_MAX = 1_000
IDLE_S = 5.0
"""How long a hop without calls stays open, so that a series of unary calls needs one connection."""
CALL_S_MAX = 60.0
"""The timeout of a unary call whose caller has set no shorter one."""

HOP_OPTIONS = (*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1 << 20))
"""A fixed window. gRPC would widen it for the fast link between brokers, and fill it for a slow client."""

_HopKey = tuple[PortKind, str, str]
"""The caller's kind of port, its connection, and the other broker's address."""


@dataclass(eq=False, slots=True)
class _Hop:
    channel: Channel
    calls: int = 0
    closing: asyncio.TimerHandle | None = None


class _OwnersError(RpcError):
    """An error of the other broker, which reaches the caller with all its fields."""

    def __init__(self, sent: common_pb2.Error) -> None:
        super().__init__(sent.reason, sent.message)
        self._sent = sent

    def to_error(self) -> common_pb2.Error:
        return self._sent


class Relay:
    """Implements `node.rpc.Relaying`. `target` returns who must answer at a broker's address."""

    def __init__(
        self,
        view: ClusterView,
        target: Callable[[str], common_pb2.CallTarget],
        certificate: PortCertificate | None,
        metrics: RelayMetrics,
        *,
        is_enabled: bool,
    ) -> None:
        self._view = view
        self._target = target
        self._certificate = certificate
        self._is_enabled = is_enabled
        self._streams = metrics.streams.labels("native")
        self._bytes = metrics.bytes.labels("native")
        self._failures = metrics.failures.labels("native")
        self._hops: dict[_HopKey, _Hop] = {}
        self._calls = 0
        self._closing = TaskSet()

    def admit(self, method: str, stream: ServerStream) -> None:
        if method == PROBE_METHOD:  # Anyone may call this method, but not everyone may make a broker connect.
            stream.check(Rule.DESCRIBE, Resource())
        if problem := self._refusal(method, stream.caller, stream.relay_to):
            raise self._failed(problem)

    def _refusal(self, method: str, caller: Caller, address: str) -> str:
        if not self._is_enabled:
            return "relaying is turned off by the broker's setting `relay`"
        if caller.port in WITH_CERTIFICATES:
            return "a caller with a certificate cannot be relayed: use a token and the port for clients"
        if method not in RELAYED_METHODS:
            return "this call is not relayed: send it to any broker"
        if not any(address_at(broker, caller.port) == address for broker in self._view.brokers()):
            return "no running broker has this address for clients"
        if is_loopback_address(address) and not is_loopback_address(unquote(caller.peer).partition(":")[2]):
            return "a client on another host is not relayed to a loopback address: set advertised_address"
        return ""

    async def call(self, method: str, request: bytes, stream: ServerStream) -> bytes:
        with self._hop(stream) as channel:
            call = channel.unary_unary(method)(request, metadata=self._metadata(stream), timeout=CALL_S_MAX)
            response: bytes = await call
        self._bytes.inc(len(request) + len(response))
        return response

    async def stream(self, method: str, stream: ServerStream) -> None:
        with self._hop(stream) as channel, self._streams.track_inprogress():
            call = channel.stream_stream(method)(metadata=self._metadata(stream))
            requests = asyncio.create_task(self._pass_requests(stream, call), name=f"relay {stream.peer}")
            try:
                while (frame := await call.read()) is not grpc.aio.EOF:
                    self._bytes.inc(len(frame))
                    await stream.write(frame)
                    del frame  # An idle stream holds no frame.
            finally:
                requests.cancel()
                call.cancel()

    async def _pass_requests(self, stream: ServerStream, call: Any) -> None:
        try:
            while (frame := await stream.read()) is not None:
                self._bytes.inc(len(frame))
                await call.write(frame)
                del frame
            await call.done_writing()
        except (RpcError, *GONE):
            call.cancel()  # This ends the reader of the responses, unless the call has ended already.

    async def close(self) -> None:
        for key, hop in list(self._hops.items()):
            self._close(key, hop)
        await asyncio.gather(*self._closing)

    def _metadata(self, stream: ServerStream) -> CallMetadata:
        """Returns the metadata of the hop. Of the caller's metadata, it has only a token that arrived encrypted."""
        named = target_metadata(self._target(stream.relay_to))
        token = bearer_token(stream.context.invocation_metadata() or ())
        is_encrypted = stream.caller.port is PortKind.CLIENTS
        return (*named, ("authorization", f"Bearer {token}")) if token and is_encrypted else named

    @contextmanager
    def _hop(self, stream: ServerStream) -> Iterator[Channel]:
        """Provides the channel for one call, and translates the call's errors."""
        key = stream.caller.port, stream.peer, stream.relay_to
        if self._calls >= CALLS_MAX or not (key in self._hops or self._make_room()):
            raise self._failed("the broker relays too many clients: add brokers, or let clients connect directly")
        hop = self._hops[key] = self._hops.get(key) or _Hop(self._connect(stream))
        if hop.closing is not None:
            hop.closing.cancel()
        hop.calls += 1
        self._calls += 1
        try:
            yield hop.channel
        except grpc.aio.AioRpcError as error:
            raise self._translated(error, key, hop) from None
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            raise self._failed("the relayed call was cancelled") from None
        finally:
            hop.calls -= 1
            self._calls -= 1
            if not hop.calls and self._hops.get(key) is hop:
                hop.closing = asyncio.get_running_loop().call_later(IDLE_S, self._close, key, hop)
            elif not hop.calls:
                self._close(key, hop)

    def _make_room(self) -> bool:
        """Returns whether another hop fits. An ingress that connects for each call leaves many idle hops behind."""
        if len(self._hops) >= HOPS_MAX and (idle := next((k for k, hop in self._hops.items() if not hop.calls), None)):
            self._close(idle, self._hops[idle])
        return len(self._hops) < HOPS_MAX

    def _translated(self, error: grpc.aio.AioRpcError, key: _HopKey, hop: _Hop) -> Exception:
        sent = error_of(error)
        if sent is not None and sent.reason != common_pb2.ERROR_REASON_WRONG_SERVER:
            return _OwnersError(sent)
        if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.NOT_FOUND):
            return RpcStatusError(error.code(), error.details() or "")
        if self._hops.get(key) is hop:  # The next call resolves the address again, and does not wait for a backoff.
            del self._hops[key]
        return self._failed(f"the relay has no connection to that broker (cause=`{error.details()}`)")

    def _connect(self, stream: ServerStream) -> Channel:
        tls = None
        if stream.caller.port is not PortKind.PLAIN:
            assert self._certificate is not None, "a TLS port has a certificate"
            tls = ChannelTls(self._certificate.channel_tls().roots or _system_roots())
        channel: Channel = open_channel(stream.relay_to, HOP_OPTIONS, tls)
        return channel

    def _close(self, key: _HopKey, hop: _Hop) -> None:
        if hop.closing is not None:
            hop.closing.cancel()
        if self._hops.get(key) is hop:
            del self._hops[key]
        self._closing.spawn(hop.channel.close(), name="close a relay's connection")

    def _failed(self, problem: str) -> RpcError:
        self._failures.inc()
        return RpcError(common_pb2.ERROR_REASON_RELAY_FAILED, problem)


@cache
def _system_roots() -> bytes:
    """Returns the CAs of the operating system, for brokers whose certificates come from a public CA."""
    with suppress(OSError):
        return Path(ssl.get_default_verify_paths().cafile or "").read_bytes()
    return b""
