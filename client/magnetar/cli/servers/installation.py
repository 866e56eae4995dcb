"""How to add the server to an installation that has only the client and the command."""

from __future__ import annotations

from magnetar.runtime.extras import install_command


def server_missing(error: ModuleNotFoundError, extra: str = "server") -> str:
    """Returns the error message for a missing package that only the servers or the console need."""
    return f"the {extra} is not installed, run: {install_command(extra)}; missing=`{error.name}`"
