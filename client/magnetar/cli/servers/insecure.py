"""The option --insecure, and the check of open ports for the gateway and the console, which are no cluster members."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from magnetar.cli.framework.command import EXIT_ERROR, fail
from magnetar.cli.framework.output import note
from magnetar.rpc.address import bracketed, is_loopback_address

REFUSING_LEVEL = 13
"""The feature level of SAFE_DEFAULTS, from which open ports are refused."""
OPTIONAL_CHECK_S = 5.0
REPORT_S = 1.0

InsecureOption = Annotated[
    bool,
    typer.Option(
        "--insecure",
        # Version 0.6.0 ignores this variable, so an operator can set it before an upgrade and keep it in a rollback.
        envvar="MAGNETAR_INSECURE",
        help="Let other hosts connect without TLS and a login.",
    ),
]


def with_insecure(assignments: list[str] | None, insecure: bool) -> list[str]:
    """Returns the assignments of --set, which override the option."""
    return [*(["insecure=true"] if insecure else ()), *(assignments or ())]


def check_not_open(role: str, host: str, server: str, timeout_s: float, *, tls: Path | None, has_ca: bool) -> bool:
    """Exits if other hosts could use this server without TLS and a login, unless its cluster is still being upgraded.

    A server that uses TLS on both sides also starts while its cluster does not respond.

    Returns:
        Whether the server is open, in which case it has to call `report_open`.
    """
    if is_loopback_address(f"{bracketed(host)}:1"):
        return False
    from magnetar.client import MagnetarError
    from magnetar.client.sync import connect

    is_encrypted = tls is not None and has_ca
    try:
        with connect(server, timeout=min(timeout_s, OPTIONAL_CHECK_S) if is_encrypted else timeout_s) as client:
            cluster = client.admin.access.whoami()
    except MagnetarError:
        cluster = None
    if is_encrypted and (cluster is None or cluster.mode == "enforce"):
        return False
    secured = "magnetar access mode enforce" if is_encrypted else f"magnetar {role} --tls DIR --ca FILE ..."
    problem = (
        f"other hosts could connect without TLS and a login: run `{secured}`; or, if you trust the whole network, as "
        f"behind a proxy that terminates TLS, run `magnetar {role} --insecure ...` (host=`{host}`)"
    )
    if cluster is None or cluster.feature_level >= REFUSING_LEVEL:
        fail(problem, EXIT_ERROR)
    note(f"magnetar {role}: this command will fail from feature level {REFUSING_LEVEL}, because {problem}")
    return True


def report_open(role: str, address: str, server: str, is_running: Callable[[], bool]) -> None:
    """Keeps the feature level from being raised while this open server runs, because it could not start again."""
    import asyncio
    import socket

    from magnetar.client import MagnetarError, connect
    from magnetar.client._tooling.admin import report_open_server

    name = f"{role} {address} on {socket.gethostname()}"

    async def report() -> None:
        async with connect(server, timeout=OPTIONAL_CHECK_S) as client:
            while is_running():
                with suppress(MagnetarError):  # The cluster may be unavailable for any time.
                    if await report_open_server(client, name) >= REFUSING_LEVEL:
                        return
                await asyncio.sleep(REPORT_S)

    asyncio.run(report())
