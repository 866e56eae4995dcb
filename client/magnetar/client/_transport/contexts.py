"""Which cluster a client connects to, and with which files, where its program does not say so.

A context is a TOML file with the keys `server`, `ca`, `token_file` and `certificate`; its paths are relative to it.
Beside a context the other variables do not count: the token of one cluster must not reach another one.
"""

from __future__ import annotations

import os
import tomllib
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
    """A file or folder, and what named it, for errors."""

    path: Path
    source: str

    def __str__(self) -> str:
        return f"{self.source} file=`{self.path}`"


@dataclass(frozen=True, slots=True)
class ClientContext:
    """Where a cluster is, and the files to connect with. `server` is empty if nothing names one."""

    server: str = ""
    ca: NamedFile | None = None
    token_file: NamedFile | None = None
    certificate: NamedFile | None = None


def client_context(context: PathLike | None) -> ClientContext:
    """What the file says; without one, the file that MAGNETAR_CONTEXT names; else the other variables.

    Raises InvalidArgument.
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
    """Raises InvalidArgument."""
    try:
        with file.path.open("rb") as opened:
            values = tomllib.loads(opened.read(CONTEXT_BYTES_MAX).decode())
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise InvalidArgument(f"cannot read the context: {reason}: {file}") from None
    except ValueError:
        # Without the cause, which may quote a token that was pasted into it.
        raise InvalidArgument(f'a context is a TOML file with lines such as ca = "ca.crt": {file}') from None
    for key, value in values.items():
        if key not in KEYS:
            raise InvalidArgument(f"a context has the keys {', '.join(KEYS)}: {file} key=`{key}`")
        if not isinstance(value, str) or not value:
            raise InvalidArgument(f'a value in a context is text, such as ca = "ca.crt": {file} key=`{key}`')

    def named(key: str) -> NamedFile | None:
        value = values.get(key)
        return NamedFile(file.path.parent / Path(value).expanduser(), f"{key} in {file.path}") if value else None

    return ClientContext(values.get("server", ""), named("ca"), named("token_file"), named("certificate"))
