"""How to add the server to an installation that has only the client and the command."""

import sys

from magnetar.runtime.extras import NOT_ON_WINDOWS, install_command

SERVER_PYTHON = (3, 14)
"""The newest Python for which the extra `server` can be installed."""


def server_missing(error: ModuleNotFoundError, extra: str = "server") -> str:
    """Returns the error message for a missing package that only the servers or the console need."""
    if sys.platform == "win32" and extra == "server":
        return f"this command needs the server's code, and {NOT_ON_WINDOWS}"
    if sys.version_info[:2] > SERVER_PYTHON and extra == "server":
        needed = ".".join(map(str, SERVER_PYTHON))
        return (
            f"the servers need Python {needed}, because their storage library rocksdict has no build for later "
            f"versions: install Magnetar with the extra `server` in an environment of Python {needed}"
        )
    return f"the {extra} is not installed, run: {install_command(extra)}; missing=`{error.name}`"
