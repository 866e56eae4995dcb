"""The HTTP endpoints of a server process: /metrics, /livez and /readyz.

A role may serve additional paths on the same port (see `HttpApi`).
"""

import asyncio
import json
import socket
import ssl
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Protocol
from urllib.parse import parse_qsl

import structlog
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    PlatformCollector,
    ProcessCollector,
    disable_created_metrics,
)
from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from magnetar.node.logs import STDERR
from magnetar.node.rpc import ListenError, frames
from magnetar.node.scrapes import Scrapes
from magnetar.rpc.listening import bindable

# Omit the creation times of counters. They would double the size of a scrape, and only repeat the start time of the
# process.
disable_created_metrics()  # type: ignore[no-untyped-call]

HEARTBEAT_S = 1.0
STUCK_AFTER_S = 15.0
"""/livez fails if the event loop has not run for this long."""
ROLLOUT = "rollout"
"""During a rolling restart, /readyz?for=rollout asks whether the next process may be restarted."""
CLIENTS = "clients"
"""A load balancer asks /readyz?for=clients whether it should send new clients to this process."""
REQUEST_TIMEOUT_S = 10.0
"""The time limit for a whole request, from the connection to the end of the response."""
CONNECTIONS_MAX = 32
"""The maximum number of concurrent connections. Each uses a thread."""
OF_ADDRESS_MAX = 8
"""The maximum number of connections from one address, so that one client cannot block /livez for all others."""
WAITING_MAX = 64
"""The maximum number of connections waiting for a thread, for example when many programs on a host start.

Further connections are closed.
"""
WAITING_S = 5.0
"""Connections that wait longer than this are closed, because slow clients could keep them waiting for minutes."""
ARRIVING_MAX = 1_000
"""The listen backlog. While it is full, a client waits a second before it retries."""

NO_WEB_PAGES = "web pages may not use this port: send no Origin header"

TLS_BEGINS = b"\x16"
"""The first byte of an encrypted connection. No request in plain text begins with it."""

log = structlog.get_logger("magnetar.http")


def new_registry() -> CollectorRegistry:
    """Returns a registry for one process, with the standard process metrics."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    registry.register(_FrameCollector())
    registry.register(_DroppedLogLines())
    return registry


class _FrameCollector(Collector):
    """Exports the frame counts. Counting is on a hot path, so it uses two integers that are read at scrape time."""

    def collect(self) -> Iterator[Metric]:
        family = CounterMetricFamily(
            "magnetar_rpc_frames", "Frames of the streams that this process serves", labels=["direction"]
        )
        family.add_metric(["received"], frames.received)
        family.add_metric(["sent"], frames.sent)
        yield family


class HttpApi(Protocol):
    """A role's own HTTP server, which serves the probes beside its other paths."""

    def serve(self, listener: socket.socket, probes: HttpServer) -> Callable[[], Awaitable[None]]:
        """Takes over a listening socket, and returns the function that stops the server."""


class _DroppedLogLines(Collector):
    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily(
            "magnetar_log_dropped_lines", "Log lines that were dropped because stderr was not read", STDERR.dropped
        )


class HttpServer:
    """Serves /metrics, /livez and /readyz from its own thread, so that it responds while the event loop is busy.

    Args:
        problems: Returns the reasons why the process is not ready. An empty list means ready.
        tls: Returns the certificate for connections that start with TLS. If None, TLS is not supported.
        scrapes: Decides who may read /metrics.
        api: Serves additional paths.
    """

    def __init__(
        self,
        registry: CollectorRegistry,
        problems: Callable[[], list[str]],
        tls: Callable[[], ssl.SSLContext] | None = None,
        scrapes: Scrapes | None = None,
        api: HttpApi | None = None,
        rollout_problems: Callable[[], list[str]] | None = None,
        client_problems: Callable[[], list[str]] | None = None,
    ) -> None:
        self._problems = {"": problems, ROLLOUT: rollout_problems or problems, CLIENTS: client_problems or problems}
        self.tls = tls
        self.api = api
        self._scrapes = scrapes or Scrapes()
        self._registry = registry
        self._beat = time.monotonic()
        self._server: ThreadingHTTPServer | None = None
        self._stop_api: Callable[[], Awaitable[None]] | None = None
        self._heart: asyncio.Task[None] | None = None

    def start(self, listen: str) -> int:
        """Listens on `host:port` and returns the bound port. Call this on the event loop. Raises ListenError."""
        host, _, port = listen.rpartition(":")
        try:
            server = _Server((bindable(host), int(port)), self)
        except OSError as error:
            raise ListenError(f"cannot listen on {listen} for HTTP: {error.strerror}; choose another address") from None
        if self.api is None:
            self._server = server
            threading.Thread(target=server.serve_forever, name="http", daemon=True).start()
        else:
            self._stop_api = self.api.serve(server.socket, self)
        self._heart = asyncio.create_task(self._keep_beating(), name="heartbeat")
        return int(server.server_address[1])

    async def stop(self) -> None:
        if self._heart is not None:
            self._heart.cancel()
        if self._stop_api is not None:
            await self._stop_api()
        if self._server is not None:
            await asyncio.to_thread(self._server.shutdown)
            self._server.server_close()

    def respond(
        self,
        path: str,
        *,
        purpose: str = "",
        is_encrypted: bool = False,
        authorization: str = "",
        has_origin: bool = False,
    ) -> tuple[int, str, bytes]:
        """Returns the status, content type and body for a path."""
        if has_origin:
            return 403, "text/plain", f"{NO_WEB_PAGES}\n".encode()
        if path == "/metrics":
            refused = self._scrapes.rejection(is_encrypted=is_encrypted, authorization=authorization)
            if refused is not None:
                return refused[0], "text/plain", f"{refused[1]}\n".encode()
            return 200, CONTENT_TYPE_LATEST, self._metrics()
        if path == "/livez":
            silent_s = time.monotonic() - self._beat
            return _verdict([f"the event loop has been stuck for {silent_s:.0f} s"] if silent_s > STUCK_AFTER_S else [])
        if path == "/readyz" and purpose in self._problems:
            return _verdict(self._problems[purpose]())
        return 404, "text/plain", b"only /metrics, /livez and /readyz are here\n"

    def _metrics(self) -> bytes:
        """Collects the metrics in this thread, or on the event loop if the loop changes what a gauge is reading."""

        async def on_the_loop() -> bytes:
            return self._scrapes.exposition(self._registry)

        try:
            return self._scrapes.exposition(self._registry)
        except RuntimeError, KeyError:  # For example "dictionary changed size during iteration".
            if self._heart is None:
                raise
            return asyncio.run_coroutine_threadsafe(on_the_loop(), self._heart.get_loop()).result(REQUEST_TIMEOUT_S)

    async def _keep_beating(self) -> None:
        while True:
            self._beat = time.monotonic()
            await asyncio.sleep(HEARTBEAT_S)


def _verdict(problems: list[str]) -> tuple[int, str, bytes]:
    body = json.dumps({"ok": not problems, "problems": problems}).encode() + b"\n"
    return (503 if problems else 200), "application/json", body


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = ARRIVING_MAX

    def __init__(self, address: tuple[str, int], owner: HttpServer) -> None:
        self.owner = owner
        self._lock = threading.Lock()
        self._open: Counter[str] = Counter()
        self._waiting: deque[tuple[Any, Any, float]] = deque()
        """The waiting connections, each with its client's address and the time at which it began to wait."""
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._waiting.append((request, client_address, time.monotonic()))
        self._begin_waiting()
        # Check the length of the queue only after trying to start the connection. Otherwise one address could fill the
        # queue, and connections from other addresses would be closed although they could start at once.
        with self._lock:
            is_full = len(self._waiting) > WAITING_MAX
            last = self._waiting.pop() if is_full else None
        if last is not None:
            self.shutdown_request(last[0])

    def _begin_waiting(self) -> None:
        """Starts a thread for the first waiting connection that is within the limits."""
        with self._lock:
            late = [one for one in self._waiting if one[2] < time.monotonic() - WAITING_S]
            for _ in late:
                self._waiting.popleft()
        for request, _, _ in late:
            self.shutdown_request(request)
        with self._lock:
            total = self._open.total()
            may_begin = (one for one in self._waiting if self._open[one[1][0]] < OF_ADDRESS_MAX)
            following = next(may_begin, None) if total < CONNECTIONS_MAX else None
            if following is None:
                return
            self._waiting.remove(following)
            self._open[following[1][0]] += 1
        super().process_request(*following[:2])

    def server_close(self) -> None:
        super().server_close()
        with self._lock:
            waiting, self._waiting = self._waiting, deque()
        for request, _, _ in waiting:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            with self._lock:
                self._open[client_address[0]] -= 1
                self._open += Counter()  # Forgets addresses without a connection.
            self._begin_waiting()

    def finish_request(self, request: Any, client_address: Any) -> None:
        # A socket timeout restarts with each byte, so a very slow client could otherwise hold its thread for days.
        sockets = [request]
        deadline = threading.Timer(REQUEST_TIMEOUT_S, lambda: _cut_off(sockets[-1]))
        deadline.daemon = True
        deadline.start()
        try:
            request.settimeout(REQUEST_TIMEOUT_S)
            if self.owner.tls is None or request.recv(1, socket.MSG_PEEK) != TLS_BEGINS:
                super().finish_request(request, client_address)
                return
            with self.owner.tls().wrap_socket(request, server_side=True, do_handshake_on_connect=False) as encrypted:
                sockets.append(encrypted)
                encrypted.do_handshake()
                super().finish_request(encrypted, client_address)
        finally:
            deadline.cancel()

    def handle_error(self, request: Any, client_address: Any) -> None:
        error = sys.exception()
        if not isinstance(error, OSError):
            log.error("http request failed", peer=str(client_address), exc_info=error)


def _cut_off(request: socket.socket) -> None:
    with suppress(OSError):
        request.shutdown(socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    timeout = REQUEST_TIMEOUT_S
    server: _Server

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        self._send(
            *self.server.owner.respond(
                path,
                purpose=dict(parse_qsl(query)).get("for", ""),
                is_encrypted=isinstance(self.request, ssl.SSLSocket),
                authorization=self.headers.get("Authorization", ""),
                has_origin="Origin" in self.headers,
            )
        )

    def do_POST(self) -> None:
        self._send(405, "text/plain", b"this path can only be read\n")

    do_PUT = do_DELETE = do_POST

    def _send(self, status: int, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def version_string(self) -> str:
        return "magnetar"

    def log_message(self, format: str, *args: object) -> None:
        """Logs nothing: there are too many scrapes."""
