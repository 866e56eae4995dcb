"""How to add the server to an installation that has only the client and the command."""

from __future__ import annotations

import json
import shlex
import sys
from importlib.metadata import PackageNotFoundError, distribution
from typing import Any
from urllib.parse import unquote, urlsplit


def server_missing(error: ModuleNotFoundError, extra: str = "server") -> str:
    """What to say if a package that only servers need, or only the console, cannot be imported."""
    return f"the {extra} is not installed, run: {_command(_origin(), extra)}; missing=`{error.name}`"


def _origin() -> dict[str, Any]:
    """Where pip took this package from, as it recorded it (PEP 610); empty for a package index."""
    try:
        recorded: dict[str, Any] = json.loads(distribution("magnetar").read_text("direct_url.json") or "{}")
    except (PackageNotFoundError, ValueError):
        return {}
    return recorded


def _command(origin: dict[str, Any], extra: str = "server") -> str:
    """pip, for the Python that runs this, with the same source as before."""
    url = str(origin.get("url", ""))
    package = f"magnetar[{extra}]"
    if "dir_info" in origin or ("vcs_info" in origin and url.startswith("file:")):
        # Debian 12's pip takes no `magnetar[server] @ git+file:///...`.
        package = unquote(urlsplit(url).path) + f"[{extra}]"
    elif "vcs_info" in origin:
        package += f" @ {origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    elif url:
        package += f" @ {url}"
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return shlex.join([sys.executable, "-m", "pip", "install", *editable, package])
