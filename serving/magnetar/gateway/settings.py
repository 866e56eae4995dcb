"""The options and limits of a gateway.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

HTTP_PORT = 7630
HOST = "127.0.0.1"
STREAMS_DEFAULT = 1000
PULLS_PER_STREAM = 25
"""Pulls have a higher limit than streams, because they share their consumers and buffer nothing while they wait."""

REQUEST_BYTES_MAX = 8 << 20
"""The limit on a request, unless it publishes to a topic that allows large messages."""
PUBLISHED_MAX = 10_000
"""The maximum number of messages in one publish request."""
RECEIVED_MAX = 1000
"""The maximum number of messages in the response to a pull or a read."""
RECEIPTS_MAX = 10_000
"""The maximum number of receipts in one request."""
VISIBILITY_S = 30.0
VISIBILITY_S_MIN = 0.1
DURATION_S_MAX = 86_400.0
"""The longest visibility timeout and the longest delay of a nack."""
DELIVERIES_MAX = 1000
DEAD_LETTERS_MAX = 100
"""The maximum number of receipts in a request for dead letters, each of which is read and copied."""
KEPT_S_MAX = 10 * 366 * 86_400
"""The longest TTL and retention that a caller can give to a topic."""
FETCH_S = 0.5
"""The minimum time that a pull waits. Without it, a pull could return nothing while messages are in flight."""
LINGER_S = 0.02
"""How long a pull that has received some messages waits for more."""
LINGERS_MAX = 10


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits on what callers can make a gateway hold.

    Attributes:
        streams: Concurrent reads, event streams and gRPC subscriptions.
        producers: Open producers. There is one for each combination of token, topic and producer name.
        queues: Open consumers for pulls. There is one for each combination of token and subscription.
        request_bytes: The total size of the requests in flight.
        idle_s: The time after which an unused client, producer or consumer is closed.
        request_s: How long a caller may take to send a request.
        stalled_s: How long a caller may stop reading a response.
        heartbeat_s: The interval between comments on an idle event stream, which keep proxies from closing it.
    """

    streams: int = STREAMS_DEFAULT
    producers: int = 500
    queues: int = 250
    request_bytes: int = 128 << 20
    idle_s: float = 60.0
    request_s: float = 30.0
    stalled_s: float = 30.0
    heartbeat_s: float = 15.0

    @property
    def pulls(self) -> int:
        return PULLS_PER_STREAM * self.streams


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of a gateway.

    Attributes:
        servers: The addresses of brokers, as for `connect`.
        ca: The cluster's CA certificate. If None, the cluster is reached without TLS, and tokens are ignored.
        timeout_s: How long a request may wait for the cluster.
        grpc_port: If None, the port after the HTTP port is used, or a free port if that one is taken.
        or_any_port: Whether to use a free port if `port` is taken.
        certificate: The folder with the gateway's `tls.crt` and `tls.key`. If None, callers connect without TLS.
        hosts: The names that a plaintext request may have in its Host header, besides IP addresses and local names.
        origins: The origins whose web pages may call the gateway.
    """

    servers: str
    ca: Path | None = None
    timeout_s: float = 30.0
    host: str = HOST
    port: int = HTTP_PORT
    grpc_port: int | None = None
    or_any_port: bool = False
    certificate: Path | None = None
    hosts: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()
    limits: Limits = Limits()


class Addresses(NamedTuple):
    """Where programs on the gateway's host reach it: the URL of its HTTP API, and the host:port of its gRPC API."""

    http: str
    grpc: str


class StartError(Exception):
    """The gateway cannot start. The message gives the cause."""
