"""Determines the cluster address and credential files when the application does not pass them.

A context is a TOML file with the keys `server`, `ca`, `token_file` and `certificate`. Its paths are relative to the
file. When a context is used, the other environment variables are ignored, so that one cluster's token is never sent to
another cluster.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from magnetar.client.errors import InvalidArgument

SERVER_VARIABLE = "MAGNETAR_SERVER"
CA_VARIABLE = "MAGNETAR_CA"
TOKEN_VARIABLE = "MAGNETAR_TOKEN_FILE"
CERTIFICATE_VARIABLE = "MAGNETAR_CERTIFICATE"
CONTEXT_VARIABLE = "MAGNETAR_CONTEXT"

KEYS = ("server", "ca", "token_file", "certificate")
CONTEXT_BYTES_MAX = 64 << 10

PathLike: TypeAlias = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class NamedFile:
    """A file or directory, together with the setting that specified it, for use in error messages."""

    path: Path
    source: str

    def __str__(self) -> str:
        return f"{self.source} file=`{self.path}`"


@dataclass(frozen=True, slots=True)
class ClientContext:
    """A cluster's address and credential files. `server` is empty if no address is configured."""

    server: str = ""
    ca: NamedFile | None = None
    token_file: NamedFile | None = None
    certificate: NamedFile | None = None


def client_context(context: PathLike | None) -> ClientContext:
    """Reads the given context file, or else the file in MAGNETAR_CONTEXT, or else the other environment variables.

    Raises:
        InvalidArgument: The context file is unreadable or invalid.
    """
    if context is not None:
        return read_context(NamedFile(Path(context).expanduser(), "context="))
    if named := os.environ.get(CONTEXT_VARIABLE):
        return read_context(NamedFile(Path(named).expanduser(), CONTEXT_VARIABLE))
    return ClientContext(
        os.environ.get(SERVER_VARIABLE, ""),
        _of_variable(CA_VARIABLE),
        _of_variable(TOKEN_VARIABLE),
        _of_variable(CERTIFICATE_VARIABLE),
    )


def _of_variable(name: str) -> NamedFile | None:
    value = os.environ.get(name)
    return NamedFile(Path(value).expanduser(), name) if value else None


def read_context(file: NamedFile) -> ClientContext:
    """Parses a context file. Raises InvalidArgument if it is unreadable or invalid."""
    import tomllib

    try:
        with file.path.open("rb") as opened:
            values = tomllib.loads(opened.read(CONTEXT_BYTES_MAX).decode())
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise InvalidArgument(f"cannot read the context: {reason} ({file})") from None
    except ValueError:
        # Omit the cause, which may quote a token that was pasted into the file.
        raise InvalidArgument(f'a context must be a TOML file with lines such as ca = "ca.crt" ({file})') from None
    for key, value in values.items():
        if key not in KEYS:
            raise InvalidArgument(f"a context can have only the keys {', '.join(KEYS)} ({file} key=`{key}`)")
        if not isinstance(value, str) or not value:
            raise InvalidArgument(f'a value in a context must be a string, such as ca = "ca.crt" ({file} key=`{key}`)')

    def named(key: str) -> NamedFile | None:
        value = values.get(key)
        return NamedFile(file.path.parent / Path(value).expanduser(), f"{key} in {file.path}") if value else None

    return ClientContext(values.get("server", ""), named("ca"), named("token_file"), named("certificate"))
