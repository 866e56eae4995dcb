"""The web server of the console, in a thread of its own with its own event loop and client.

In the main thread uvicorn would replace the signal handlers, and with them the orderly stop of a server process. The
thread ends with the process, so a console never keeps one from ending.
"""

from __future__ import annotations

import asyncio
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
"""For the cluster to answer a question."""

LATE_S = 0.1
STOP_S = 3.0

CONNECTIONS_MAX = 1_000
"""Beyond it, browsers get the answer 503."""


@dataclass(frozen=True, slots=True)
class Team:
    """A console that several people use, each with a token of their own.

    site          where they reach it
    host          to listen on
    certificate   folder with `tls.crt` and `tls.key`; None: a proxy speaks TLS
    """

    site: Site
    host: str = HOST
    certificate: Path | None = None


class ConsoleServer:
    """`servers`, `tls`: as for `connect`, which also reads its variables. `or_any_port`: a taken port is not an error.

    team       None: it has no login, and only users of this machine reach it
    data_dir   keeps the history; None: it is forgotten at the end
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
        """Listens, and returns the address for browsers. Raises OSError."""
        listening = self._listen()
        self._thread = threading.Thread(target=self._run, args=(listening,), name="magnetar-console", daemon=True)
        self._thread.start()
        return str(self._team.site) if self._team else f"http://{HOST}:{listening.getsockname()[1]}"

    def stop(self) -> None:
        """Waits at most STOP_S."""
        if self._thread is None:
            return
        self._is_stopping = True  # Before the look at the loop: a thread that has none yet sees it.
        if self._loop is not None and self._stop is not None:
            with suppress(RuntimeError):  # The loop has ended.
                self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(STOP_S)

    def wait(self, timeout_s: float) -> bool:
        """Whether the server has ended by itself within this time."""
        assert self._thread is not None
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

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
        # Imported here: it takes half a second, in which the process already does its work.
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
        # gRPC reports the end of calls that were cancelled to this event loop, and complains if it is closed.
        await asyncio.sleep(LATE_S)
