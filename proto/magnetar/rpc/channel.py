"""What all gRPC clients of the product share: how they connect, and how they read the errors of a server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from magnetar.v1 import common_pb2

Options: TypeAlias = tuple[tuple[str, int | str], ...]

MESSAGE_BYTES_MAX = 8 << 20
"""Hard limit of one frame on every channel."""

CONNECTION_OPTIONS: Options = (
    # A proxy that the environment names is for the web. It refuses connections between servers, or sees their traffic.
    ("grpc.enable_http_proxy", 0),
    # Without pings, a connection to a host that lost its power hangs until TCP gives up, about 15 minutes later.
    # etcd closes connections that ping more often than every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Callers wait between their own attempts, and mostly longer than this.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Not a pause, whatever its name says: the time that one attempt to connect gets.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # The pause until gRPC looks a name up again, by default 30 s. In Kubernetes a restarted server has a new address.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # A broken connection is not shared with the channel that replaces it.
    ("grpc.use_local_subchannel_pool", 1),
    # Only the caller knows whether a request may be sent again.
    ("grpc.enable_retries", 0),
)
"""For any server, etcd included."""

CHANNEL_OPTIONS: Options = (
    *CONNECTION_OPTIONS,
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
)
"""For Magnetar's own servers."""

ERROR_METADATA_KEY = "magnetar-error-bin"


class Channel(Protocol):
    """What callers use of a channel of gRPC. Each method returns a function that begins a call."""

    def unary_unary(self, method: str) -> Any: ...

    def unary_stream(self, method: str) -> Any: ...

    def stream_stream(self, method: str) -> Any: ...

    async def close(self, grace: float | None = None) -> None: ...


@dataclass(frozen=True, slots=True)
class ChannelTls:
    """What a client needs for an encrypted connection, as PEM.

    roots             certificates of the authorities that it trusts
    certificate, key  by which it proves who it is; empty: it does not
    """

    roots: bytes = field(repr=False)
    certificate: bytes = field(default=b"", repr=False)
    key: bytes = field(default=b"", repr=False)

    def credentials(self) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(self.roots, self.key or None, self.certificate or None)


def open_channel(address: str, options: Options = CHANNEL_OPTIONS, tls: ChannelTls | None = None) -> grpc.aio.Channel:
    """The only place that makes channels. Nothing connects before the first call. Without `tls` it is plain text."""
    if tls is not None:
        return grpc.aio.secure_channel(address, tls.credentials(), options=options)
    return grpc.aio.insecure_channel(address, options=options)


def error_metadata(error: common_pb2.Error) -> tuple[tuple[str, bytes], ...]:
    """The trailing metadata with which a server ends a call that it refuses."""
    return ((ERROR_METADATA_KEY, error.SerializeToString()),)


def error_of(failed: grpc.aio.AioRpcError) -> common_pb2.Error | None:
    """The error that the server sent in `error_metadata`; None if the call failed without one."""
    for key, value in failed.trailing_metadata() or ():
        if key == ERROR_METADATA_KEY:
            try:
                return common_pb2.Error.FromString(bytes(value))
            except DecodeError:
                return None
    return None


def other_protocol(failed: grpc.aio.AioRpcError) -> str:
    """What the server speaks if it is not gRPC; empty if it may be."""
    details = failed.details() or ""
    if "http1.x" in details:
        return "HTTP/1"
    # With TLS it has to choose HTTP/2 in the handshake, by ALPN.
    is_other = "Failed parsing HTTP/2" in details or "missing selected ALPN" in details
    return "another protocol" if is_other else ""
