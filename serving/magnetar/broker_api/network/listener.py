"""The port for Kafka or Pulsar clients. TLS and plaintext share it, so clients can be moved to TLS one by one.

The first byte distinguishes them: a TLS connection starts with the byte 22, whereas a plaintext request starts with its
length, whose first byte is at most 2.
"""

import asyncio
import resource
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Any, cast

import structlog

from magnetar.broker_api.network.connection_limits import ConnectionLimits
from magnetar.node.authorization import Authorizer, Caller, PortKind
from magnetar.node.login_context import CLIENT_CA_REMOVED, LoginContext
from magnetar.node.named_listeners import Plaintext
from magnetar.node.rpc import ListenError, RpcError
from magnetar.node.settings import BrokerSettings, is_loopback
from magnetar.rpc.address import bracketed, split_address
from magnetar.rpc.listening import bindable
from magnetar.runtime.supervisor import Supervisor
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import common_pb2

BACKLOG = 1024
FIRST_BYTE_S = 30.0
"""How long a new connection may take to send its first byte."""
HANDSHAKE_S = 10.0
CONNECTIONS_MAX = 10_000
"""The limit on plaintext connections and TLS handshakes. Those of all ports use at most half of the open file limit."""
RESERVED_FILES_SHARE = 1 / 32
"""The share of the open file limit that no connection may use, so that the process can still open its data files."""
RETRY_S = 0.1
CERTIFICATES_CHECKED_S = 1.0
REJECTION_LOG_S = 10.0
"""The minimum interval between two log lines about rejected connections."""
SOCKET_OPTIONS = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    *(
        (socket.IPPROTO_TCP, getattr(socket, name), value)
        for name, value in (("TCP_KEEPIDLE", 60), ("TCP_KEEPALIVE", 60), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
        if hasattr(socket, name)  # macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE.
    ),
)
"""With these keepalive settings, a client whose host has disappeared is detected within 90 s."""
TLS_RECORD = b"\x16"


class ClientConnection(asyncio.Protocol):
    async def closed(self) -> None:
        """Waits until the socket is closed."""
        raise NotImplementedError

    def start_over(self, why: str) -> None:
        """Closes the connection, so that the client opens a new one."""
        raise NotImplementedError


def with_certificate(caller: Caller, transport: asyncio.BaseTransport, authorizer: Authorizer) -> Caller:
    """Returns the caller as the holder of the certificate that it has presented, if any.

    A client with an unusable certificate stays anonymous, because it may still log in with a token.
    """
    if certificate := _certificate_of(transport):
        try:
            return authorizer.certified(caller, ssl.DER_cert_to_PEM_cert(certificate).encode())
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAUTHENTICATED:
                return replace(caller, login_problem=refused.message)
    return caller


def _certificate_of(transport: asyncio.BaseTransport) -> bytes | None:
    tls = transport.get_extra_info("ssl_object")
    return None if tls is None else cast("bytes | None", tls.getpeercert(binary_form=True))


def connection_limits(protocol: str, per_host_max: int, settings: BrokerSettings) -> ConnectionLimits:
    """Returns the limits for all ports of a protocol. A `per_host_max` of 0 means no limit for a single host."""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A relayed connection has a second socket, which leads to the owner.
    shares = max(1, sum(map(bool, (settings.kafka_listen, settings.pulsar_listen, settings.pulsar_relay_listen))))
    if files_max == resource.RLIM_INFINITY:
        return ConnectionLimits(CONNECTIONS_MAX, per_host_max, protocol)
    total_max = min(CONNECTIONS_MAX, files_max // 2 // shares)
    return ConnectionLimits(total_max, per_host_max, protocol, files_max * (1 - RESERVED_FILES_SHARE))


class ClientPort:
    """Accepts connections from the clients of one protocol. `number` is the bound port number.

    Args:
        context: Returns the TLS context for each new connection. None disables TLS.
        limits: The limits that all ports of the protocol share.
        plaintext: The clients that may connect without TLS.
        setting: The name of the setting from which `listen` comes.
    """

    def __init__(
        self,
        listen: str,
        tasks: Supervisor,
        new_connection: Callable[[PortKind], ClientConnection],
        context: Callable[[], ssl.SSLContext] | None,
        limits: ConnectionLimits,
        plaintext: Plaintext = Plaintext.EVERYONE,
        *,
        setting: str,
    ) -> None:
        """Binds the port. Connections are refused until `serve` is called. Raises ListenError."""
        protocol = limits.protocol
        if plaintext is Plaintext.NO_ONE and context is None:
            raise ListenError(f"{protocol.lower()}_require_tls needs a certificate: set tls_dir")
        self._plaintext = plaintext
        self._limits = limits
        self._protocol = protocol
        self._log = structlog.get_logger(f"magnetar.{protocol.lower()}")
        self._new_connection = new_connection
        self._context = context
        self._clients = TaskSet()
        self._certified: dict[ClientConnection, LoginContext] = {}
        """The connections that have presented a certificate, each with the context that verified it."""
        self._tasks = tasks
        self._accepting: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        host, port = split_address(listen)
        try:
            family, kind, number, _name, address = socket.getaddrinfo(
                bindable(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            self._socket = socket.socket(family, kind, number)
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind(address)
        except OSError as error:
            raise ListenError(
                f"cannot listen for {protocol} clients: choose another port ({setting}=`{listen}` "
                f"cause=`{(error.strerror or str(error)).lower()}`)"
            ) from None
        self.number: int = self._socket.getsockname()[1]

    def serve(self) -> None:
        """Starts accepting connections. Raises ListenError."""
        try:
            self._socket.listen(BACKLOG)
        except OSError:  # Two sockets can bind the same port, as long as neither listens.
            raise ListenError(
                f"cannot listen for {self._protocol} clients: give each listener its own port (port=`{self.number}`)"
            ) from None
        self._accepting = self._tasks.keep_running(self._accept, f"accept {self._protocol} clients")
        if self._context is not None and isinstance(self._context(), LoginContext):
            self._checking = self._tasks.keep_running(self._check_certificates, "check the certificates of clients")

    async def stop(self) -> None:
        tasks = [*self._clients, *filter(None, (self._accepting, self._checking))]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._socket.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        logged_s = -inf
        while True:
            try:
                client, address = await loop.sock_accept(self._socket)
            except OSError as error:  # The client disconnected, or the process is out of file descriptors.
                self._log.warning(f"a {self._protocol} client could not connect", problem=str(error))
                await asyncio.sleep(RETRY_S)
                continue
            if problem := self._limits.admit(address[0], loop.time(), client.fileno()):
                client.close()
                if loop.time() - logged_s >= REJECTION_LOG_S:
                    logged_s = loop.time()
                    self._log.warning(
                        f"rejected the connection of a {self._protocol} client", client=address[0], reason=problem
                    )
                await asyncio.sleep(0)  # `sock_accept` does not yield while more connections are waiting.
            else:
                self._clients.spawn(self._hold(client, address[0]), name=f"hold a {self._protocol} connection")

    async def _check_certificates(self) -> None:
        while True:
            await asyncio.sleep(CERTIFICATES_CHECKED_S)
            for connection in [one for one, context in self._certified.items() if context.is_withdrawn]:
                del self._certified[connection]
                connection.start_over(CLIENT_CA_REMOVED)

    async def _hold(self, client: socket.socket, host: str) -> None:
        """Sets up a connection, and counts it against the limits until it is closed."""
        protocol, uses_tls = None, False
        try:
            if (connected := await self._connect(client, host)) is not None:
                protocol, uses_tls = connected
                if uses_tls:
                    self._limits.finish_handshake()
                await protocol.closed()
        finally:
            if protocol is not None:
                self._certified.pop(protocol, None)
            self._limits.release(host, uses_tls=uses_tls)

    async def _connect(self, client: socket.socket, host: str) -> tuple[ClientConnection, bool] | None:
        """Returns the connection and whether it uses TLS, or None if the socket has been closed."""
        try:
            for level, option, value in SOCKET_OPTIONS:
                client.setsockopt(level, option, value)
            async with asyncio.timeout(FIRST_BYTE_S):
                first = await _first_byte(client)
            if first != TLS_RECORD and self._accepts_plaintext(host):
                return await self._attach(client, PortKind.PLAIN, None), False
            if self._context is None:
                self._log.warning(
                    f"a {self._protocol} client requested TLS, but this broker has no certificate: set tls_dir"
                )
            elif first == TLS_RECORD:
                return await self._attach(client, PortKind.CLIENTS, self._context()), True
            elif first:
                self._log.warning(
                    f"rejected a {self._protocol} client that does not use TLS: turn TLS on in the client, or set "
                    f"{self._protocol.lower()}_require_tls=false",
                    client=host,
                )
            client.close()
        except (OSError, TimeoutError) as error:
            self._log.info(
                f"a {self._protocol} client did not finish connecting",
                client=host,
                problem=str(error) or "the client sent nothing",
            )
            client.close()
        except asyncio.CancelledError:
            client.close()
            raise
        return None

    def _accepts_plaintext(self, host: str) -> bool:
        if self._plaintext is Plaintext.LOOPBACK:
            return is_loopback(bracketed(host))
        return self._plaintext is Plaintext.EVERYONE

    async def _attach(self, client: socket.socket, kind: PortKind, context: ssl.SSLContext | None) -> ClientConnection:
        # With TLS, uvloop returns its own protocol in place of the one that the factory has made.
        protocol = self._new_connection(kind)
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: protocol,
            client,
            ssl=context,
            ssl_handshake_timeout=HANDSHAKE_S if context else None,
        )
        if isinstance(context, LoginContext) and not transport.is_closing() and _certificate_of(transport):
            self._certified[protocol] = context
        return protocol


async def _first_byte(client: socket.socket) -> bytes:
    """Returns the first byte without consuming it, or b"" if the client has disconnected."""
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()
    while True:
        with suppress(BlockingIOError):
            return client.recv(1, socket.MSG_PEEK)
        arrived.clear()
        loop.add_reader(client.fileno(), arrived.set)
        try:
            await arrived.wait()
        finally:
            loop.remove_reader(client.fileno())


def address_of(address: Any) -> str:
    """Formats a socket address as `host:port`."""
    if not isinstance(address, tuple):
        return ""
    host, port = address[:2]
    if "." in host:  # A socket for both families reports an IPv4 address as ::ffff:192.0.2.1.
        host = host.removeprefix("::ffff:")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
