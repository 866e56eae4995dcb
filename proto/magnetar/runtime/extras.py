"""Builds the pip command that adds an optional extra to this installation.

Magnetar is not on PyPI, so the command never names the package without its source.
"""

import json
import shlex
import sys
from typing import Any
from urllib.parse import urlsplit

NOT_ON_WINDOWS = "the server does not run on Windows: use WSL or a container"
"""The advice that replaces the command for the extra `server`, which cannot be installed there."""


def install_command(extra: str) -> str:
    """Returns the command that an error message should advise when a library of the extra is missing."""
    return _command(_origin(), extra)


def _origin() -> dict[str, Any]:
    """Returns the source from which pip installed this package (PEP 610), or an empty dict if it is unknown."""
    from importlib.metadata import PackageNotFoundError, distribution  # Slow to import, and needed only for errors.

    try:
        recorded: dict[str, Any] = json.loads(distribution("magnetar").read_text("direct_url.json") or "{}")
    except PackageNotFoundError, ValueError:
        return {}
    return recorded


def _command(origin: dict[str, Any], extra: str) -> str:
    """Returns the pip command that installs the extra into this Python from the original source."""
    url = str(origin.get("url", ""))
    package = f"magnetar[{extra}]"
    if "dir_info" in origin or ("vcs_info" in origin and url.startswith("file:")):
        # Debian 12's pip does not accept `magnetar[server] @ git+file:///...`.
        package = _path_of(url) + f"[{extra}]"
    elif "vcs_info" in origin:
        package += f" @ {origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    elif url:
        package += f" @ {url}"
    else:
        package = f"/path/to/clone[{extra}]"
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    words = [sys.executable, "-m", "pip", "install", *editable, package]
    if sys.platform == "win32":
        from subprocess import list2cmdline

        return list2cmdline(words)
    return shlex.join(words)


def _path_of(url: str) -> str:
    from urllib.request import url2pathname  # Slow to import.

    return url2pathname(urlsplit(url).path)
