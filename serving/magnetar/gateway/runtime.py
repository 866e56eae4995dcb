"""Opens the gateway's two ports, and closes everything in order."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import grpc
import grpc.aio

from magnetar.gateway.certificate import Certificate
from magnetar.gateway.core.callers import client_for
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.grpc_api.service import grpc_server
from magnetar.gateway.http.app import HttpApp
from magnetar.gateway.settings import Addresses, Settings, StartError
from magnetar.rpc.address import PORT_MAX, bracketed
from magnetar.rpc.http_listener import HttpLimits, HttpListener
from magnetar.rpc.listening import listening_socket

BACKLOG = 1024
SHORT_CONNECTIONS_MAX = 1000
"""The number of HTTP connections in addition to those that streams and pulls may use."""
FINISH_S = 5.0
"""How long requests in flight may take to finish when the gateway stops."""


@asynccontextmanager
async def serving(settings: Settings) -> AsyncIterator[Addresses]:
    """Runs a gateway for the duration of the block. Raises StartError."""
    try:
        client_for(settings, "")
        certificate = None if settings.certificate is None else Certificate(settings.certificate)
    except ValueError as error:
        raise StartError(str(error)) from None
    gateway, limits = Gateway(settings), settings.limits
    # One host may use all connections, because all callers share one address if there is a proxy.
    connections = limits.streams + gateway.pulls.limit + SHORT_CONNECTIONS_MAX
    http = HttpListener(
        HttpApp(gateway),
        None if certificate is None else certificate.context,
        HttpLimits(limits.request_s, limits.stalled_s, connections, connections),
    )
    with _listen(settings.host, settings.port, or_any_port=settings.or_any_port) as listening:
        port, server = listening.getsockname()[1], grpc_server(gateway)
        grpc_port = _add_port(server, settings, port, certificate)
        await server.start()
        accepting = asyncio.create_task(http.serve(listening))
        try:
            host = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(bracketed(settings.host), bracketed(settings.host))
            yield Addresses(f"{'http' if certificate is None else 'https'}://{host}:{port}", f"{host}:{grpc_port}")
        finally:
            accepting.cancel()
            await asyncio.gather(accepting, return_exceptions=True)
            listening.close()
            gateway.end_waits()
            await asyncio.gather(http.close(FINISH_S), server.stop(FINISH_S))
            await gateway.close()


def _listen(host: str, port: int, *, or_any_port: bool = False) -> socket.socket:
    try:
        return listening_socket(host, port, BACKLOG)
    except OSError as error:
        if or_any_port:
            return _listen(host, 0)
        reason = (error.strerror or str(error)).partition(" (")[0].lower()
        raise StartError(f"the gateway cannot listen on {bracketed(host)}:{port}: {reason}") from None


def _add_port(server: grpc.aio.Server, settings: Settings, http_port: int, certificate: Certificate | None) -> int:
    def add(port: int) -> int:
        _listen(settings.host, port).close()  # gRPC does not say why it cannot use a port, and logs the failure.
        address = f"{bracketed(settings.host)}:{port}"
        try:
            if certificate is None:
                return int(server.add_insecure_port(address))
            return int(server.add_secure_port(address, certificate.grpc_credentials()))
        except RuntimeError:
            raise StartError(f"the gateway cannot listen on {address}") from None

    if settings.grpc_port is not None:
        return add(settings.grpc_port)
    if http_port == settings.port < PORT_MAX:
        with suppress(StartError):
            return add(http_port + 1)
    return add(0)
