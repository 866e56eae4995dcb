"""How to add the server to an installation that has only the client and the command."""

import sys

from magnetar.runtime.extras import NOT_ON_WINDOWS, install_command


def server_missing(error: ModuleNotFoundError, extra: str = "server") -> str:
    """Returns the error message for a missing package that only the servers or the console need."""
    if sys.platform == "win32" and extra == "server":
        return f"this command needs the server's code, and {NOT_ON_WINDOWS}"
    return f"the {extra} is not installed, run: {install_command(extra)}; missing=`{error.name}`"
