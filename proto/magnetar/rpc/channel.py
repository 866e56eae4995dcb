"""Code shared by all of Magnetar's gRPC clients: how they connect, and how they read a server's errors."""

import time
from codecs import BOM_UTF8
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from magnetar.rpc.message_sizes import LARGEST_FRAME_BYTES
from magnetar.rpc.renewed_roots import next_change, without_superseded
from magnetar.v1 import common_pb2

Options: TypeAlias = tuple[tuple[str, int | str], ...]

MESSAGE_BYTES_MAX = LARGEST_FRAME_BYTES
"""The hard limit on the size of one frame, on every channel."""

CONNECTION_OPTIONS: Options = (
    # Ignore any proxy that is set in the environment, which is meant for web traffic. Such a proxy would reject the
    # connections between servers, or could read their traffic.
    ("grpc.enable_http_proxy", 0),
    # Without pings, a connection to a host that lost power hangs until TCP gives up, about 15 minutes later. etcd
    # closes connections that ping more often than every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Keep gRPC's reconnect delay short. Callers have their own backoff between attempts, which is usually longer.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, this is not a delay but the timeout of one connection attempt.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # The minimum time between DNS lookups, 30 s by default. In Kubernetes, a restarted server has a new address.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # A broken connection is not shared with the channel that replaces it.
    ("grpc.use_local_subchannel_pool", 1),
    # Disable gRPC's retries, because only the caller knows whether a request may be sent again.
    ("grpc.enable_retries", 0),
)
"""Channel options for any server, including etcd."""

CHANNEL_OPTIONS: Options = (
    *CONNECTION_OPTIONS,
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
)
"""Channel options for Magnetar's own servers."""

ERROR_METADATA_KEY = "magnetar-error-bin"


class Channel(Protocol):
    """The part of a gRPC channel that callers use. Each RPC method returns a function that starts a call."""

    def unary_unary(self, method: str) -> Any: ...

    def unary_stream(self, method: str) -> Any: ...

    def stream_stream(self, method: str) -> Any: ...

    async def channel_ready(self) -> None: ...

    async def close(self, grace: float | None = None) -> None: ...


@dataclass(frozen=True, slots=True)
class ChannelTls:
    """A client's TLS credentials, in PEM format.

    Attributes:
        roots: The certificates of the authorities that the client trusts.
        certificate: The certificate with which the client authenticates, or empty if it does not.
        key: The private key for `certificate`, or empty.
        expires: The Unix time at which channels need a new instance, because a renewed CA then changes certificates.
    """

    roots: bytes = field(repr=False)
    certificate: bytes = field(default=b"", repr=False)
    key: bytes = field(default=b"", repr=False)
    expires: float = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "expires", next_change(self.roots))

    @property
    def has_expired(self) -> bool:
        return self.expires <= time.time()

    def credentials(self) -> grpc.ChannelCredentials:
        roots, key, certificate = map(plain_pem, (self.roots, self.key, self.certificate))
        return grpc.ssl_channel_credentials(without_superseded(roots), key or None, certificate or None)


def plain_pem(pem: bytes) -> bytes:
    """Removes byte order marks, which Python's `ssl` accepts but which hide a certificate or key from gRPC."""
    return pem.replace(BOM_UTF8, b"")


def open_channel(address: str, options: Options = CHANNEL_OPTIONS, tls: ChannelTls | None = None) -> grpc.aio.Channel:
    """Creates a channel, which connects on its first call. Without `tls`, the connection is not encrypted.

    All channels are created by this function.
    """
    if tls is not None:
        return grpc.aio.secure_channel(address, tls.credentials(), options=options)
    return grpc.aio.insecure_channel(address, options=options)


def error_metadata(error: common_pb2.Error) -> tuple[tuple[str, bytes], ...]:
    """Returns the trailing metadata with which a server ends a call that it rejects."""
    return ((ERROR_METADATA_KEY, error.SerializeToString()),)


def error_of(failed: grpc.aio.AioRpcError) -> common_pb2.Error | None:
    """Returns the error that the server sent in `error_metadata`, or None if the call failed without one."""
    for key, value in failed.trailing_metadata() or ():
        if key == ERROR_METADATA_KEY:
            try:
                return common_pb2.Error.FromString(bytes(value))
            except DecodeError:
                return None
    return None


def other_protocol(failed: grpc.aio.AioRpcError) -> str:
    """Returns the protocol that the server speaks if it is not gRPC, or an empty string if it may be gRPC."""
    details = failed.details() or ""
    if "http1.x" in details:
        return "HTTP/1"
    # With TLS, a gRPC server must select HTTP/2 through ALPN during the handshake.
    is_other = "Failed parsing HTTP/2" in details or "missing selected ALPN" in details
    return "another protocol" if is_other else ""
