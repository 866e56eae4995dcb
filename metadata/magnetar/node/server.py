"""The gRPC server of a process: its limits, and the services that every server has."""

import asyncio
import errno
import resource
import socket
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from magnetar.node.authorization import FOR_CLIENTS, WITH_CERTIFICATES, Authorizer, Caller, PortKind, Rule
from magnetar.node.host_limit import HostLimit
from magnetar.node.rpc import (
    AddressFor,
    Context,
    ListenError,
    RpcStatusError,
    ServerStream,
    Service,
    Targets,
    as_registered,
    generic_handler,
    parse,
)
from magnetar.rpc.channel import MESSAGE_BYTES_MAX, ChannelTls

STREAMS_PER_CONNECTION_MAX = 256
METADATA_BYTES_MAX = 16 << 10
HANDSHAKE_MS_MAX = 10_000
"""The time that a new connection has to start speaking HTTP/2. gRPC's default is two minutes."""
IDLE_MS_MAX = 60_000
"""The idle timeout for connections on the client port. A client reconnects when it makes its next call."""
CONNECTIONS_MAX = 10_000
"""The connection limit. It is also capped at half of the open file limit, to leave descriptors for the storage."""
HEALTH_WATCHES_MAX = 1000
"""The limit on concurrent health watches per port. It is needed because callers without a token may watch."""
CERTIFICATES_CHECKED_S = 1.0

SERVER_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_concurrent_streams", STREAMS_PER_CONNECTION_MAX),
    ("grpc.max_metadata_size", METADATA_BYTES_MAX),
    ("grpc.keepalive_time_ms", 20_000),
    # keepalive_timeout_ms detects a client whose host is gone, and ping_timeout_ms a client whose process is stalled.
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
)


@dataclass(slots=True)
class RunningServer:
    """A listening server, and its port."""

    server: grpc.aio.Server
    port: int
    _health: Health
    _tasks: Sequence[asyncio.Task[None]] = ()

    async def stop(self, grace_s: float) -> None:
        """Rejects new calls, and cancels running calls after `grace_s` seconds."""
        self._health.stopping.set()
        for task in self._tasks:
            task.cancel()
        await self.server.stop(grace_s)


class PortCertificate(Protocol):
    """The certificate of this process."""

    def credentials(self, *, for_servers: bool = False) -> grpc.ServerCredentials:
        """Returns the credentials for a port. With `for_servers`, callers must also present a certificate."""

    def login_credentials(self) -> grpc.ServerCredentials:
        """Returns the credentials for a port whose callers must present a certificate of the CA for clients."""

    def channel_tls(self) -> ChannelTls:
        """Returns the current TLS configuration for connections to other servers."""

    def caller_problem(self, caller: Caller) -> str:
        """Returns why the certificate with which a caller has connected is no longer accepted, or ""."""

    def notices(self) -> list[str]:
        """Returns the actions that an operator should take about the certificate."""


@dataclass(frozen=True, slots=True)
class InternalPort:
    """The port for the cluster's servers and operators. `host` is the host name by which they reach it."""

    listen: str
    host: str
    certificate: PortCertificate

    async def serve(
        self, services: Sequence[Service], authorizer: Authorizer, **options: Any
    ) -> tuple[RunningServer, str]:
        """Starts a server and returns it with its advertised address.

        `options` are passed to the module's `serve` function. Raises ListenError.
        """
        credentials = self.certificate.credentials(for_servers=True)
        authorizer = replace(authorizer, certificate_problem=self.certificate.caller_problem)
        server = await serve(
            services, self.listen, authorizer=authorizer, port_kind=PortKind.SERVERS, credentials=credentials, **options
        )
        return server, f"{self.host}:{server.port}"


async def serve(
    services: Sequence[Service],
    listen: str,
    *,
    options: Mapping[str, int] | None = None,
    authorizer: Authorizer | None = None,
    port_kind: PortKind = PortKind.PLAIN,
    credentials: grpc.ServerCredentials | None = None,
    address_for: AddressFor = as_registered,
    per_host_max: int = 0,
    targets: Targets | None = None,
) -> RunningServer:
    """Listens on `host:port`, where port 0 selects any free port. `options` override SERVER_OPTIONS.

    A process has one server for each kind of port, so that handlers know on which port a call arrived. Without an
    authorizer, every caller may call every method. Without credentials, the server uses plaintext.

    `per_host_max` limits the connections from one host, unless it is 0. Raises ListenError.
    """
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    connections = CONNECTIONS_MAX if files == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, files // 2)
    limits = {
        "grpc.max_allowed_incoming_connections": connections,
        "grpc.server_handshake_timeout_ms": HANDSHAKE_MS_MAX,
    }
    if port_kind in FOR_CLIENTS:
        limits["grpc.max_connection_idle_ms"] = IDLE_MS_MAX
    server = grpc.aio.server(options=tuple((dict(SERVER_OPTIONS) | limits | dict(options or {})).items()))
    names = [service.descriptor.full_name for service in services]
    health = Health(names)
    services = [*services, health.service(), _reflection(names)]
    handlers = [generic_handler(service, authorizer, port_kind, address_for, targets) for service in services]
    server.add_generic_rpc_handlers(tuple(handlers))
    check_free(listen)
    try:
        port = server.add_insecure_port(listen) if credentials is None else server.add_secure_port(listen, credentials)
    except RuntimeError:
        raise _cannot_listen(listen) from None
    await server.start()
    tasks = [asyncio.create_task(HostLimit(port, per_host_max).run(), name="host limit")] if per_host_max else []
    if port_kind in WITH_CERTIFICATES and authorizer is not None:
        tasks.append(asyncio.create_task(_check_certificates(authorizer), name="check certificates"))
    return RunningServer(server, port, health, tasks)


async def _check_certificates(authorizer: Authorizer) -> None:
    while True:
        await asyncio.sleep(CERTIFICATES_CHECKED_S)
        authorizer.check_certificates()


class Health:
    """The `grpc.health.v1` service for probes and load balancers."""

    def __init__(self, names: Sequence[str]) -> None:
        self.stopping = asyncio.Event()
        self._names = {"", *names}
        self._watches = asyncio.Semaphore(HEALTH_WATCHES_MAX)

    def service(self) -> Service:
        descriptor = health_pb2.DESCRIPTOR.services_by_name["Health"]
        methods = {"Check": self._check, "Watch": self._watch}
        return Service(descriptor, methods, dict.fromkeys(methods, Rule.ANYONE))

    async def _check(self, data: bytes, _context: Context) -> bytes:
        if not self._is_known(data):
            raise RpcStatusError(grpc.StatusCode.NOT_FOUND, "this server has no such service")
        return _health_response("NOT_SERVING" if self.stopping.is_set() else "SERVING")

    async def _watch(self, data: bytes, stream: ServerStream) -> None:
        """Sends the status now, and again when the server stops. The call then ends, so it does not delay the stop."""
        if len(data) > METADATA_BYTES_MAX:  # The request stays in memory for as long as the call lasts.
            raise RpcStatusError(grpc.StatusCode.INVALID_ARGUMENT, "the service name is too long")
        if self._watches.locked():
            raise RpcStatusError(grpc.StatusCode.RESOURCE_EXHAUSTED, "this port has too many health watches: use Check")
        async with self._watches:
            if not self.stopping.is_set():
                await stream.write(_health_response("SERVING" if self._is_known(data) else "SERVICE_UNKNOWN"))
                await self.stopping.wait()
            await stream.write(_health_response("NOT_SERVING"))

    def _is_known(self, request: bytes) -> bool:
        return parse(health_pb2.HealthCheckRequest, request).service in self._names


def _health_response(status: str) -> bytes:
    return bytes(health_pb2.HealthCheckResponse(status=status).SerializeToString())


def _reflection(names: Sequence[str]) -> Service:
    """Returns the reflection service, which tells tools such as grpcurl which methods exist."""
    descriptor = reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"]
    health = health_pb2.DESCRIPTOR.services_by_name["Health"]
    servicer = reflection.aio.ReflectionServicer([*names, health.full_name, descriptor.full_name])

    async def respond(stream: ServerStream) -> None:
        async def requests() -> AsyncIterator[Any]:
            while (data := await stream.read()) is not None:
                yield parse(reflection_pb2.ServerReflectionRequest, data)

        async for response in servicer.ServerReflectionInfo(requests(), None):
            await stream.write(response.SerializeToString())

    return Service(descriptor, {"ServerReflectionInfo": respond}, {"ServerReflectionInfo": Rule.OPERATE})


def check_free(listen: str) -> None:
    """Raises ListenError if `serve` cannot listen on the address. Callers can check this before creating files.

    A name such as `localhost` may have several addresses. gRPC would listen only on the free addresses, and some
    clients would then reach the program that occupies the other addresses.
    """
    host, _, port = listen.rpartition(":")
    try:
        found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    except OSError:
        raise _cannot_listen(listen) from None
    problems = {_bind_problem(family, kind, protocol, address) for family, kind, protocol, _, address in found}
    if errno.EADDRINUSE in problems or None not in problems:
        raise _cannot_listen(listen)


def _bind_problem(family: int, kind: int, protocol: int, address: Any) -> int | None:
    try:
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        return error.errno or 0
    return None


def _cannot_listen(listen: str) -> ListenError:
    return ListenError(
        f"cannot listen on {listen}: the address is in use or does not belong to this machine; choose another one"
    )
