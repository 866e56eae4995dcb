"""The console's web server, which runs in its own thread with its own event loop and client.

In the main thread, uvicorn would replace the signal handlers and so break the orderly shutdown of a server process. The
thread is a daemon, so a console never keeps a process from exiting.
"""

import asyncio
import os
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from magnetar.console.http.listener import listen
from magnetar.console.http.permissions import Permissions
from magnetar.console.http.site import Site

PORT = 7640
HOST = "127.0.0.1"

RESPONSE_S = 5.0
"""How long the cluster may take to respond to a query."""

LATE_S = 0.1
STOP_S = 3.0

CONNECTIONS_MAX = 1_000
"""The maximum number of concurrent connections. Further requests receive status 503."""


@dataclass(frozen=True, slots=True)
class Team:
    """Settings for a console that is shared by several users, each with their own token.

    Attributes:
        site: The address at which users reach the console.
        host: The address to listen on.
        certificate: The folder with `tls.crt` and `tls.key`, or None if a proxy terminates TLS.
    """

    site: Site
    host: str = HOST
    certificate: Path | None = None


class ConsoleServer:
    """Serves the console from a background thread.

    Args:
        servers: As for `connect`, which also reads its environment variables.
        or_any_port: Whether to use a free port if `port` is taken.
        tls: As for `connect`.
        team: The settings for a shared console. If None, there is no login and only local users can connect.
        data_dir: The folder in which the history is saved. If None, the history is lost when the server stops.
    """

    def __init__(
        self,
        servers: str,
        port: int = PORT,
        *,
        response_s: float = RESPONSE_S,
        or_any_port: bool = False,
        tls: bool | None = None,
        permissions: Permissions = Permissions(),
        team: Team | None = None,
        data_dir: Path | None = None,
    ) -> None:
        self._servers = servers
        self._port = port
        self._response_s = response_s
        self._or_any_port = or_any_port
        self._tls = tls
        self._permissions = permissions
        self._team = team
        self._data_dir = data_dir
        self._is_stopping = False
        self._stop: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def start(self) -> str:
        """Starts listening and returns the URL for browsers. Raises OSError."""
        listening = self._listen()
        self._thread = threading.Thread(target=self._run, args=(listening,), name="magnetar-console", daemon=True)
        self._thread.start()
        return str(self._team.site) if self._team else f"http://{HOST}:{listening.getsockname()[1]}"

    def stop(self) -> None:
        """Stops the server, waiting at most STOP_S."""
        if self._thread is None:
            return
        self._is_stopping = True  # Set before checking for the loop, so that a thread without a loop yet sees it.
        if self._loop is not None and self._stop is not None:
            with suppress(RuntimeError):  # The loop is already closed.
                self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(STOP_S)

    def wait(self, timeout_s: float) -> bool:
        """Waits up to `timeout_s` and returns whether the server has exited."""
        assert self._thread is not None
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _is_behind_proxy(self) -> bool:
        """Returns whether X-Forwarded-For can be trusted. Without a proxy, any local program could set it."""
        has_tls_proxy = self._team is not None and self._team.certificate is None
        return has_tls_proxy or "FORWARDED_ALLOW_IPS" in os.environ

    def _listen(self) -> socket.socket:
        host = self._team.host if self._team else HOST
        try:
            return listen(host, self._port)
        except OSError:
            if not self._or_any_port:
                raise
            return listen(host, 0)

    def _run(self, listening: socket.socket) -> None:
        with listening:
            asyncio.run(self._serve(listening))

    async def _serve(self, listening: socket.socket) -> None:
        self._stop, self._loop = asyncio.Event(), asyncio.get_running_loop()
        if self._is_stopping:
            return
        # Imported late because it takes half a second, during which the process can already do its work.
        import uvicorn

        from magnetar.console.http.certificate_renewal import certificate_files, renew
        from magnetar.console.http.connections import BrowserConnection
        from magnetar.console.runtime import running

        site, certificate = (self._team.site, self._team.certificate) if self._team else (None, None)
        crt, key = certificate_files(certificate) if certificate else (None, None)
        async with running(self._servers, self._response_s, self._tls, self._permissions, site, self._data_dir) as app:
            config = uvicorn.Config(
                app, http=BrowserConnection, lifespan="off", log_config=None, access_log=False, server_header=False,
                timeout_graceful_shutdown=1, limit_concurrency=CONNECTIONS_MAX, ssl_certfile=crt, ssl_keyfile=key,
                proxy_headers=self._is_behind_proxy(),
            )  # fmt: skip
            config.load()
            server = uvicorn.Server(config)
            serving, stopping = asyncio.create_task(server.serve([listening])), asyncio.create_task(self._stop.wait())
            renewing = asyncio.create_task(renew(config.ssl, certificate)) if config.ssl and certificate else None
            await asyncio.wait({serving, stopping}, return_when=asyncio.FIRST_COMPLETED)
            server.should_exit = True
            await serving
            if renewing is not None:
                renewing.cancel()
        # gRPC reports the completion of cancelled calls to this event loop, and complains if the loop is closed.
        await asyncio.sleep(LATE_S)
