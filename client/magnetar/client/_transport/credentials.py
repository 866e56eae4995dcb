"""The client's credentials and trusted CAs, taken from `connect` arguments, a context or environment variables.

A token is sent only over TLS, and never appears in an error, a log or a `repr`.
"""

import asyncio
import inspect
import os
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeAlias

from magnetar.client._transport.broker_error import BrokerError, unavailable
from magnetar.client._transport.contexts import ClientContext, NamedFile, PathLike
from magnetar.client._transport.tls import read_roots, system_roots
from magnetar.client.errors import InvalidArgument
from magnetar.rpc.channel import ChannelTls
from magnetar.v1 import common_pb2

TOKEN_BYTES_MAX = 12 << 10
"""The maximum size of a token. Brokers accept 16 KiB of gRPC metadata per call, which includes the token."""

TokenLike: TypeAlias = str | os.PathLike[str] | Callable[[], str | Awaitable[str]]

_TOKEN = re.compile(rf"[\w.~+=-]{{1,{TOKEN_BYTES_MAX}}}", re.ASCII)


class TokenSource:
    """Supplies the token for each call.

    A token file is reread for every call. A token function is called for the first call, and again whenever its last
    token is rejected.
    """

    def __init__(self, given: TokenLike, named_by: str = "token=") -> None:
        """Raises InvalidArgument if `given` is invalid, or is a file that contains no token."""
        self._file: NamedFile | None = None
        self._function: Callable[[], str | Awaitable[str]] | None = None
        self._token = ""
        self._asking = asyncio.Lock()
        if isinstance(given, str):
            if "/" in given or os.path.exists(given):
                raise InvalidArgument(
                    "the value of token= looks like a file name: to read the token from a file, pass token=Path(...)"
                )
            self._token = _checked(given, "token=")
        elif isinstance(given, os.PathLike):
            self._file = NamedFile(Path(given).expanduser(), named_by)
            self._token = _read_token(self._file)
        elif callable(given):
            self._function = given
        else:
            raise InvalidArgument(
                "token= takes a token, the Path of its file, or a function that returns one "
                f"(type=`{type(given).__name__}`)"
            )

    async def current(self) -> str:
        """Returns the current token. Raises BrokerError if the token function does not return one."""
        self._read_again()
        return self._token or await self.instead_of("")

    async def instead_of(self, refused: str) -> str:
        """Returns a newer token than `refused`, or the same token if there is none. May raise BrokerError."""
        self._read_again()
        if self._function is None:
            return self._token
        async with self._asking:
            if self._token == refused:
                self._token = await self._ask(self._function)
            return self._token

    def _read_again(self) -> None:
        if self._file is not None:
            with suppress(InvalidArgument):  # The file is being replaced. The last token may still be valid.
                self._token = _read_token(self._file)

    async def _ask(self, function: Callable[[], str | Awaitable[str]]) -> str:
        """Calls the token function in a thread, because it may block on a request to another server."""
        try:
            response = await asyncio.to_thread(function)
            return _checked(await response if inspect.isawaitable(response) else response, "what the function returned")
        except InvalidArgument as error:
            raise BrokerError(common_pb2.ERROR_REASON_INVALID_ARGUMENT, str(error)) from None
        except Exception as error:
            problem = f"the function for token= failed: {type(error).__name__}: {error}"
            if self._token:
                raise unavailable(problem) from error
            raise BrokerError(common_pb2.ERROR_REASON_UNAUTHENTICATED, problem) from error


def _read_token(file: NamedFile) -> str:
    """Reads a token file. Raises InvalidArgument if it is unreadable or holds no valid token."""
    try:
        with file.path.open("rb") as opened:
            content = opened.read(TOKEN_BYTES_MAX + 2)
    except OSError as error:
        raise InvalidArgument(f"cannot read the token: {(error.strerror or str(error)).lower()} ({file})") from None
    return _checked(content.decode("latin-1").strip(), str(file))


def _checked(token: object, source: str) -> str:
    """Validates a token's format. Raises InvalidArgument, whose message does not include the token."""
    if not isinstance(token, str) or not _TOKEN.fullmatch(token.strip()):
        raise InvalidArgument(
            f"this is not a token: a token has at most {TOKEN_BYTES_MAX} characters, all of them letters, digits or . "
            f"_ - ({source})"
        )
    return token.strip()


class TlsFiles:
    """Supplies the CAs and the certificate for each call, so that they can be replaced while the client runs."""

    def __init__(self, ca: NamedFile | None, folder: NamedFile | None) -> None:
        """Raises InvalidArgument if the files cannot be used. Without `ca`, the system's CAs are trusted."""
        self._ca, self._folder = ca, folder
        self._paths = [] if ca is None else [ca.path.absolute()]
        self._paths += [] if folder is None else [folder.path.absolute() / name for name in ("tls.crt", "tls.key")]
        self._seen: list[tuple[int, int, int]] = []
        self._paths = [path for path in self._paths if os.path.isfile(path)]  # A pipe can be read only once.
        self._has_changed()
        self._tls = self._read()
        # The program may change its working directory.
        self._ca, self._folder = (
            None if one is None else NamedFile(one.path.absolute(), one.source) for one in (ca, folder)
        )

    def current(self) -> ChannelTls:
        """Returns the last usable contents of the files."""
        if self._has_changed():
            with suppress(InvalidArgument):  # The files are being replaced.
                self._tls = self._read()
        if self._tls.has_expired:
            self._tls = replace(self._tls)
        return self._tls

    def _has_changed(self) -> bool:
        before = self._seen
        with suppress(OSError):
            self._seen = [(one.st_ino, one.st_size, one.st_ctime_ns) for one in map(Path.stat, self._paths)]
        return self._seen != before

    def _read(self) -> ChannelTls:
        roots = system_roots() if self._ca is None else read_roots(self._ca)
        return ChannelTls(roots) if self._folder is None else ChannelTls(roots, *_read_pair(self._folder))


@dataclass(frozen=True, slots=True)
class Credentials:
    """The TLS settings and token of a client.

    Attributes:
        tls: None for plaintext connections, in which case there is no token.
        certificate: The directory with the client's own certificate.
        files: The source of newer values for `tls`.
    """

    tls: ChannelTls | None = None
    token: TokenSource | None = field(default=None, repr=False)
    certificate: Path | None = None
    files: TlsFiles | None = field(default=None, repr=False, compare=False)


def credentials(
    tls: bool | None,
    ca: PathLike | None,
    token: TokenLike | None,
    certificate: PathLike | None,
    context: ClientContext,
) -> Credentials:
    """Builds the credentials. Arguments override the context. Raises InvalidArgument for invalid settings."""
    if tls is False:
        if ca is not None or token is not None or certificate is not None:
            raise InvalidArgument("ca=, token= and certificate= are for encrypted connections: leave out tls=False")
        return Credentials()
    ca_file = context.ca if ca is None else NamedFile(Path(ca).expanduser(), "ca=")
    folder = context.certificate if certificate is None else NamedFile(Path(certificate).expanduser(), "certificate=")
    source = None
    if token is not None:
        source = TokenSource(token)
    elif context.token_file is not None:
        source = TokenSource(context.token_file.path, context.token_file.source)
    if not tls and ca_file is None and folder is None and source is None:
        return Credentials()
    if ca_file is None and folder is not None and (folder.path / "ca.crt").is_file():
        ca_file = NamedFile(folder.path / "ca.crt", folder.source)
    files = TlsFiles(ca_file, folder)
    return Credentials(files.current(), source, None if folder is None else folder.path, files)


def _read_pair(folder: NamedFile) -> tuple[bytes, bytes]:
    """Reads the certificate and its key from a folder. Raises InvalidArgument."""
    certificate, key = folder.path / "tls.crt", folder.path / "tls.key"
    try:
        # Pass an empty password. Otherwise OpenSSL would prompt on the terminal for an encrypted key.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate, key, password="")
        return certificate.read_bytes(), key.read_bytes()
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
        raise InvalidArgument(
            f"cannot use the certificate: {reason.lower().replace('_', ' ')}: name the folder with tls.crt and "
            f"tls.key that `magnetar certs issue` made ({folder})"
        ) from None
