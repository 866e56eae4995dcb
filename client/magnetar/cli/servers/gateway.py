"""`magnetar gateway`: HTTP and gRPC for programs in any language.

A standalone server also runs a gateway, within the server's process.
"""

import importlib
import re
import signal
import threading
from contextlib import suppress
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
from magnetar.cli.servers.role_process import announcing, log_as_text
from magnetar.gateway.server import GatewayServer
from magnetar.gateway.settings import HOST, HTTP_PORT, STREAMS_DEFAULT, Addresses, Limits, Settings, StartError
from magnetar.roles.child import end_with_parent

CHECK_S = 1.0
"""The interval between checks that the gateway is still running."""
OPEN_FILES = 65_536


def host_name(text: str) -> str:
    """Parses a host name. Raises typer.BadParameter."""
    if not re.fullmatch(r"[\w.-]+", text):
        raise typer.BadParameter(f"{text!r} is not a host name, such as events.example.com: omit the scheme and port")
    return text.lower().removesuffix(".")


def origin(text: str) -> str:
    """Returns an origin as browsers send it. Raises typer.BadParameter."""
    found = re.fullmatch(r"(https?)://([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?/?", text.lower())
    if found is None:
        raise typer.BadParameter(f"{text!r} is not an origin, such as https://shop.example.com")
    port = "" if found[3] in (None, {"http": ":80", "https": ":443"}[found[1]]) else found[3]
    return f"{found[1]}://{found[2]}{port}"


HOSTS_HELP = "A host name under which callers reach the gateway without TLS. Repeatable."
ORIGINS_HELP = "An origin whose web pages may call the gateway. Repeatable."


def gateway(
    host: Annotated[str, typer.Option(help="Address to listen on.")] = HOST,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port for HTTP. 0 picks a free port.")] = HTTP_PORT,
    grpc_port: Annotated[
        int | None, typer.Option(min=0, max=65535, help="Port for gRPC; default: port + 1. 0 picks a free port.")
    ] = None,
    tls: Annotated[
        Path | None,
        typer.Option("--tls", metavar="DIR", help="Directory with tls.crt and tls.key. Callers must then use TLS."),
    ] = None,
    hosts: Annotated[
        list[str] | None, typer.Option("--allow-host", parser=host_name, metavar="NAME", help=HOSTS_HELP)
    ] = None,
    origins: Annotated[
        list[str] | None, typer.Option("--allow-origin", parser=origin, metavar="URL", help=ORIGINS_HELP)
    ] = None,
    max_streams: Annotated[
        int, typer.Option(min=1, help="Limit on reads, event streams and subscriptions. Pulls get 25 times it.")
    ] = STREAMS_DEFAULT,
    insecure: InsecureOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = 30.0,
) -> None:
    """Serves HTTP and gRPC for programs in any language, with each caller's token, until Ctrl-C or SIGTERM."""
    end_with_parent()
    stop = threading.Event()
    for sign in (signal.SIGINT, signal.SIGTERM):
        signal.signal(sign, lambda *_: stop.set())
    ca = _cluster_ca()
    is_open = not insecure and check_not_open("gateway", host, server, timeout, tls=tls, has_ca=ca is not None)
    if grpc_port is None and 0 < port < 65535:
        grpc_port = port + 1
    settings = Settings(
        server, ca, timeout, host, port, grpc_port, False, tls, tuple(hosts or ()), tuple(origins or ()),
        Limits(streams=max_streams),
    )  # fmt: skip
    _raise_file_limit()
    log_as_text()
    running = GatewayServer(settings)
    try:
        addresses = running.start()
    except ModuleNotFoundError as error:
        fail(server_missing(error, "gateway"), EXIT_ERROR)
    except StartError as error:
        fail(str(error), EXIT_ERROR)
    with announcing():
        if output is Output.json:
            emit_json({"gateway": addresses.http, "gateway_grpc": addresses.grpc})
        else:
            print(f"magnetar gateway: {described(addresses)}")
    if is_open:
        report_open("gateway", addresses.http, server, lambda: running.is_running and not stop.is_set())
    while not stop.wait(CHECK_S):
        if not running.is_running:
            fail("the gateway has stopped unexpectedly; MAGNETAR_LOG=debug shows why", EXIT_ERROR)
    running.stop()


def described(addresses: Addresses) -> str:
    return f"{addresses.http}, gRPC at {addresses.grpc}"


def _cluster_ca() -> Path | None:
    """Returns the CA from the connection options. The gateway never uses a token or certificate of its own."""
    from magnetar.client._tooling.connections import client_context

    found = client_context(None)
    if found.token_file is not None or found.certificate is not None:
        if found.ca is None:
            fail("the gateway uses each caller's token instead of its own: give it only --ca", EXIT_USAGE)
        note("magnetar gateway: its own token and certificate are ignored, because it uses each caller's token")
    return None if found.ca is None else found.ca.path


def _raise_file_limit() -> None:
    """Raises the limit on open files.

    Many systems allow only 1,024 open files by default, which is less than the gateway's limit on connections.
    """
    with suppress(ImportError, ValueError, OSError):
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class EmbeddedGateway:
    """The gateway of a standalone server.

    Args:
        port: The HTTP port that the user chose. If None, the gateway listens only on 127.0.0.1, because a command line
            that was written for an earlier release must not open new ports to other hosts. The gateway then uses a free
            port if its default port is taken, and the server runs even if the gateway cannot start.
    """

    def __init__(self, host: str, port: int | None, hosts: list[str], origins: list[str]) -> None:
        self._host = HOST if port is None else host
        self._port = port
        self._hosts = tuple(hosts)
        self._origins = tuple(origins)
        self._server: GatewayServer | None = None

    def prepare(self) -> None:
        """Imports the gateway's libraries, so that `start` blocks the server's event loop only briefly."""
        with suppress(ModuleNotFoundError):  # `start` reports it.
            importlib.import_module("magnetar.gateway.runtime")

    def start(self, server: str, context: str) -> Addresses | None:
        """Starts the gateway. `context` is the context file of a secure server.

        Raises:
            StartError: The gateway cannot use the port that the user chose.
        """
        security = Path(context).parent
        settings = Settings(
            server,
            ca=security / "ca.crt" if context else None,
            host=self._host,
            port=HTTP_PORT if self._port is None else self._port,
            or_any_port=self._port is None,
            certificate=security / "broker" if context else None,
            hosts=self._hosts,
            origins=self._origins,
        )
        starting = GatewayServer(settings)
        try:
            addresses = starting.start()
        except (StartError, ModuleNotFoundError) as error:
            problem = server_missing(error, "gateway") if isinstance(error, ModuleNotFoundError) else str(error)
            if self._port is not None:
                raise StartError(problem) from None
            note(f"magnetar standalone: no gateway: {problem}")
            return None
        self._server = starting
        return addresses

    def stop(self) -> None:
        if self._server is not None:
            self._server.stop()
