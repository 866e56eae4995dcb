"""`magnetar console`: a web UI for the cluster. A standalone server runs a console in its own process."""

import signal
import sys
import threading
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    EXIT_ERROR,
    EXIT_USAGE,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    fail,
)
from magnetar.cli.framework.output import emit_json, note
from magnetar.cli.servers.insecure import InsecureOption, check_not_open, report_open
from magnetar.cli.servers.installation import server_missing
from magnetar.cli.servers.role_process import log_as_text, needs_server
from magnetar.console.http.permissions import Permissions
from magnetar.console.http.site import site_of
from magnetar.console.server import HOST, PORT, RESPONSE_S, ConsoleServer, Team

CHECK_S = 1.0
"""The interval between checks that the web server is still running."""


NEEDED = ("jinja2", "starlette", "uvicorn")


class EmbeddedConsole:
    """A console embedded in a server process. The server runs even if the console cannot start."""

    def __init__(self, port: int | None = None) -> None:
        """Without a port, the console uses the usual one, or a free one if that is taken."""
        self._port = port
        self._web: ConsoleServer | None = None

    def start(self, server: str, data_dir: Path) -> None:
        """Starts the console and prints its address, or the reason why it cannot start."""
        missing = [name for name in NEEDED if find_spec(name) is None]
        if missing:
            note(f"magnetar standalone: {server_missing(ModuleNotFoundError(name=missing[0]), 'console')}")
            return
        web = ConsoleServer(
            server,
            PORT if self._port is None else self._port,
            or_any_port=self._port is None,
            tls=False,
            data_dir=data_dir,
        )
        try:
            address = web.start()
        except OSError as error:
            note(f"magnetar standalone: no console: {(error.strerror or str(error)).lower()}")
            return
        self._web = web
        note(f"magnetar standalone: console {address}")

    def stop(self) -> None:
        if self._web is not None:
            self._web.stop()


ChangesOption = Annotated[
    bool | None,
    typer.Option(
        "--changes/--read-only",
        help="Allow changes to the cluster. Default: only if the console has no credentials.",
    ),
]
MessagesOption = Annotated[
    bool | None,
    typer.Option(
        "--messages/--no-messages",
        help="Show the contents of messages. Default: only if the console has no credentials.",
    ),
]


def console(
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on. 0 picks a free port.")] = PORT,
    url: Annotated[
        str,
        typer.Option(
            help=("The console's public URL, such as https://console.example. Users then log in with their tokens.")
        ),
    ] = "",
    host: Annotated[
        str, typer.Option(help=("Address to listen on. Any address other than 127.0.0.1 needs --url."))
    ] = HOST,
    tls: Annotated[
        Path | None,
        typer.Option(
            "--tls",
            metavar="DIR",
            help="Directory with tls.crt and tls.key. Omit it if a proxy on this host terminates TLS.",
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            "--data-dir", metavar="DIR", help="Directory for the history of the charts. Default: memory only."
        ),
    ] = None,
    changes: ChangesOption = None,
    messages: MessagesOption = None,
    insecure: InsecureOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = RESPONSE_S,
) -> None:
    """Serves the web console until Ctrl-C or SIGTERM."""
    with needs_server("console"):
        import jinja2 as jinja2
        import uvicorn as uvicorn

        from magnetar.client import connect
    stop = threading.Event()
    for sign in (signal.SIGINT, signal.SIGTERM):
        signal.signal(sign, lambda *_: stop.set())
    team = team_for(url, host, tls)
    # If the console has a login, each user has the permissions of their own token.
    permissions = (
        permissions_for(changes, messages) if team is None else Permissions(changes is not False, messages is not False)
    )
    connect(server, timeout=timeout)  # Raises InvalidArgument here, and not in the thread of the web server.
    # A client with a token uses TLS.
    is_open = not insecure and check_not_open("console", host, server, timeout, tls=tls, has_ca=True)
    if data_dir is not None:
        data_dir.mkdir(parents=True, exist_ok=True)
    log_as_text()
    web = ConsoleServer(server, port, response_s=timeout, permissions=permissions, team=team, data_dir=data_dir)
    try:
        address = web.start()
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        fail(f"the console cannot listen on port {port}: {reason}; choose another --port", EXIT_ERROR)
    if output is Output.json:
        emit_json({"console": address})
    else:
        print(f"magnetar console: open {address}")
    sys.stdout.flush()
    if is_open:
        report_open("console", address, server, lambda: not web.wait(0.0) and not stop.is_set())
    while not stop.wait(CHECK_S):
        if web.wait(0.0):
            fail("the console has stopped unexpectedly; MAGNETAR_LOG=debug shows why", EXIT_ERROR)
    web.stop()


def team_for(url: str, host: str, certificate: Path | None) -> Team | None:
    """Returns the team login configuration, or None if only local users can reach the console.

    Exits the command if logging in would not be secure.
    """
    from magnetar.client._tooling.connections import client_context
    from magnetar.client.errors import InvalidArgument
    from magnetar.console.http.certificate_renewal import checked_certificate

    if not url:
        if host != HOST or certificate is not None:
            fail(
                "a console that other hosts can reach needs a login: give its address with --url https://HOST",
                EXIT_USAGE,
            )
        return None
    try:
        site = site_of(url)
        if certificate is not None:
            checked_certificate(certificate)
        found = client_context(None)
    except (ValueError, InvalidArgument) as error:
        fail(str(error), EXIT_USAGE)
    if certificate is not None and site.scheme != "https":
        fail("--tls needs an address that begins with https://: change --url", EXIT_USAGE)
    if found.token_file is None or found.certificate is not None:
        fail(
            "a console with a login needs a token of its own with the view permission: give it with --token-file or "
            "--context, without a certificate",
            EXIT_USAGE,
        )
    return Team(site, host, certificate)


def permissions_for(changes: bool | None, messages: bool | None) -> Permissions:
    """Returns the permissions of a console without a login.

    If the console has credentials, every user of this machine could act with them. Changes and message contents are
    then allowed only if the options ask for them.
    """
    from magnetar.client._tooling.connections import client_context
    from magnetar.client.errors import InvalidArgument

    try:
        found = client_context(None)
    except InvalidArgument as error:
        fail(str(error), EXIT_USAGE)
    has_permissions = found.token_file is not None or found.certificate is not None
    return Permissions(
        not has_permissions if changes is None else changes, not has_permissions if messages is None else messages
    )
