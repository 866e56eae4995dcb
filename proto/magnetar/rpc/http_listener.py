"""Accepts HTTP connections for an ASGI application, with limits, and with TLS and plain text on one port.

uvicorn's protocol class parses the requests. Its server is not used, because that cannot detect TLS per connection.
"""

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

ACCEPT_RETRY_S = 0.1
ACCEPTED_AT_ONCE_MAX = 256
HOSTS_CACHED_MAX = 16
TLS_FIRST_BYTE = b"\x16"
"""The first byte of an encrypted connection. No request in plain text begins with it."""
LOCAL_NAMES = ("localhost", "host.docker.internal", "host.containers.internal")


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits of one port.

    At either connection limit, a new connection replaces an idle connection: the oldest one of the host with the most
    connections.

    Attributes:
        request_s: The time allowed for a whole request to arrive, from the start of the connection or the end of the
            last response.
        stalled_s: How long a client may stop reading a response.
    """

    request_s: float = 10.0
    stalled_s: float = 10.0
    connections: int = 512
    connections_per_host: int = 128


class _Connection(H11Protocol):
    """An HTTP connection that is closed if a request does not arrive in time or a response is not read."""

    _deadline: asyncio.TimerHandle | None = None
    _stalled: asyncio.TimerHandle | None = None

    def __init__(self, config: uvicorn.Config, state: ServerState, limits: HttpLimits) -> None:
        super().__init__(config, state, {})
        self._limits = limits
        self.closed = asyncio.Event()

    @property
    def is_responding(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete and not self.cycle.more_body

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._update_deadline()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for timer in filter(None, (self._deadline, self._stalled)):
            timer.cancel()
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._update_deadline()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._update_deadline()

    def send_400_response(self, msg: str) -> None:
        # uvicorn's message names no cause. The usual one is that curl sends the characters of a URL as they are typed.
        super().send_400_response("the request is not valid HTTP: percent-encode any non-ASCII characters in its URL\n")

    def pause_writing(self) -> None:
        super().pause_writing()
        self._stalled = self.loop.call_later(self._limits.stalled_s, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._stalled is not None:
            self._stalled.cancel()

    def _update_deadline(self) -> None:
        if not self.is_responding:
            self._deadline = self._deadline or self.loop.call_later(self._limits.request_s, self.transport.abort)
        elif self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class HttpListener:
    """Serves an ASGI application on a listening socket. `tls` returns the current certificate, if there is one."""

    def __init__(
        self, app: ASGIApp, tls: Callable[[], ssl.SSLContext] | None, limits: HttpLimits | None = None
    ) -> None:
        self._limits = limits = limits or HttpLimits()
        self._config = uvicorn.Config(
            app, interface="asgi3", http="h11", ws="none", lifespan="off", log_config=None, log_level="critical",
            access_log=False, proxy_headers=False, timeout_keep_alive=int(limits.request_s),
        )  # fmt: skip
        self._config.load()
        self._tls = tls
        self._state = ServerState()
        self._hosts: dict[str, dict[asyncio.Task[None], _Connection]] = {}
        """The connections of each host, oldest first."""

    async def serve(self, listener: socket.socket) -> None:
        """Accepts connections until it is cancelled."""
        listener.setblocking(False)
        while True:
            try:
                accepted, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:
                await asyncio.sleep(ACCEPT_RETRY_S)  # The process may be out of file descriptors.
                continue
            self._start(accepted, address[0])
            with suppress(OSError):  # No further connection is waiting.
                for _ in range(self._burst_size()):
                    accepted, address = listener.accept()
                    accepted.setblocking(False)
                    self._start(accepted, address[0])
            # Let the new tasks start. A later connection may cancel one, and a task that is cancelled before it
            # starts never closes its socket.
            await asyncio.sleep(0)

    async def close(self, timeout_s: float) -> None:
        """Closes all connections after `serve` was cancelled. Requests in flight get `timeout_s` to finish."""
        connections = {task: one for of_host in self._hosts.values() for task, one in of_host.items()}
        for task, connection in connections.items():
            if connection.is_responding:
                connection.shutdown()
            else:
                task.cancel()
        if connections:
            for task in (await asyncio.wait(connections, timeout=timeout_s))[1]:
                task.cancel()

    def _burst_size(self) -> int:
        """Returns how many further connections to accept now. A busy event loop has only a few turns per second.

        A burst stays well below the limits, at which connections would be replaced before their requests are read.
        """
        counts, limits = list(map(len, self._hosts.values())), self._limits
        room = min(limits.connections - sum(counts), limits.connections_per_host - max(counts, default=0))
        return min(ACCEPTED_AT_ONCE_MAX, room // 8)

    def _start(self, accepted: socket.socket, host: str) -> None:
        if self._admit(host):
            connection = _Connection(self._config, self._state, self._limits)
            task = asyncio.create_task(self._run(accepted, host, connection))
            self._hosts.setdefault(host, {})[task] = connection
        else:
            accepted.close()

    def _admit(self, host: str) -> bool:
        """Returns whether there is capacity for another connection, and closes an idle one if that is necessary."""
        candidates = self._hosts.get(host, {})
        if len(candidates) < self._limits.connections_per_host:
            if sum(map(len, self._hosts.values())) < self._limits.connections:
                return True
            candidates = max(self._hosts.values(), key=len)
        idle = next((task for task, connection in candidates.items() if not connection.is_responding), None)
        if idle is not None:
            del candidates[idle]
            idle.cancel()
        return idle is not None

    async def _run(self, accepted: socket.socket, host: str, connection: _Connection) -> None:
        transport = None
        try:
            async with asyncio.timeout(self._limits.request_s):
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                context = self._tls() if self._tls and await _first_byte(accepted) == TLS_FIRST_BYTE else None
                loop = asyncio.get_running_loop()
                transport, _ = await loop.connect_accepted_socket(lambda: connection, accepted, ssl=context)
            await connection.closed.wait()
        except OSError:
            pass  # The client disconnected, was too slow or failed the TLS handshake.
        finally:
            if transport is None:
                accepted.close()
            elif not connection.closed.is_set():
                transport.abort()
            self._forget(host)

    def _forget(self, host: str) -> None:
        connections, task = self._hosts.get(host, {}), asyncio.current_task()
        if task in connections:
            del connections[task]
        if not connections:
            self._hosts.pop(host, None)


async def _first_byte(accepted: socket.socket) -> bytes:
    """Waits for the first byte of a connection without consuming it."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(accepted, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK)


def host_name(header: str) -> str:
    """Returns the name in a Host header, in lower case and without the port."""
    with suppress(ValueError):
        return (urlsplit(f"//{header}").hostname or "").removesuffix(".")
    return header


def is_local_host(header: str) -> bool:
    """Returns whether a Host header is safe from DNS rebinding, as localhost and IP addresses are."""
    return _is_always_local(header) or host_name(header) == socket.gethostname().lower()


@lru_cache(maxsize=HOSTS_CACHED_MAX)
def _is_always_local(header: str) -> bool:
    name = host_name(header)
    with suppress(ValueError):
        return bool(ipaddress.ip_address(name))
    return name in ("", *LOCAL_NAMES) or name.endswith(".localhost")
