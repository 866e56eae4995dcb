"""Logs in to etcd with a user name and a password, and holds the token that etcd issues.

The client logs in when etcd rejects a request for lack of a valid token, and then repeats the request, which etcd has
not applied. This one rule covers the first request, an expired token, a restarted member, a change of users or roles,
and an etcd whose authentication is enabled while the client runs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.store import MetadataError

Headers: TypeAlias = tuple[tuple[str, str], ...]

HEADERS: Headers = (("hasleader", "true"),)
"""gRPC headers that make an etcd member without a leader reject calls and close streams, instead of hanging."""
PASSWORD_BYTES_MAX = 4096
LOGIN_INTERVAL_S = 0.5
"""The minimum time between two logins. Checking a password takes etcd about a tenth of a second of CPU time."""

PERMISSIONS_CHANGED = "auth store is old"
"""Part of etcd's error text for a request that was not applied because users or roles have changed."""
_TOKEN_REJECTIONS = ("etcdserver: invalid auth token", "etcdserver: user name is empty", PERMISSIONS_CHANGED)
_CERTIFICATE_REJECTIONS = ("etcdserver: permission denied", "etcdserver: user name not found")
"""Without a token, etcd takes the common name of the client's certificate as the user."""


class LoginRejected(Exception):
    """etcd does not accept the user name and password. The message is etcd's."""


@dataclass(frozen=True, slots=True)
class EtcdUser:
    name: str
    password_file: Path

    def password(self) -> str:
        """Reads the password, without a byte order mark or a final line break. Raises MetadataError."""
        try:
            with self.password_file.open("rb") as file:
                data = file.read(PASSWORD_BYTES_MAX + 1)
        except OSError as error:
            raise self._unusable((error.strerror or str(error)).lower()) from None
        with suppress(UnicodeDecodeError):
            lines = data.decode("utf-8-sig").rstrip("\r\n").split("\n")
            if len(data) <= PASSWORD_BYTES_MAX and len(lines) == 1 and lines[0]:
                return lines[0]
        raise self._unusable("the file must contain only the password, as one line of UTF-8 text")

    def _unusable(self, reason: str) -> MetadataError:
        return MetadataError(f"cannot read the password for etcd: {reason} (file=`{self.password_file}`)")


class Login:
    """The token that all connections of a client share. Raises MetadataError if the password cannot be read."""

    def __init__(self, user: EtcdUser | None, clock: Callable[[], float]) -> None:
        self.headers = HEADERS
        """The headers for the next call. Each login that returns a token creates a new object."""
        self._user = user
        self._password = "" if user is None else user.password()
        self._clock = clock
        self._lock = asyncio.Lock()
        self._not_before = float("-inf")
        self._rejection = ""

    def may_help(self, error: str, sent: Headers) -> bool:
        """Returns whether a login may help a request that had the headers `sent` and failed with this text."""
        rejections = _TOKEN_REJECTIONS + (_CERTIFICATE_REJECTIONS if sent is HEADERS else ())
        return self._user is not None and any(words in error for words in rejections)

    async def renew(self, rejected: Headers, authenticate: Callable[[pb.AuthenticateRequest], Awaitable[str]]) -> None:
        """Replaces the token in the `rejected` headers, unless another caller has done so. Raises LoginRejected.

        Args:
            authenticate: Sends the request and returns the token, which is empty if etcd needs none.
        """
        assert self._user is not None
        async with self._lock:
            if self.headers is not rejected:
                return
            if (wait_s := self._not_before - self._clock()) > 0:
                if self._rejection:
                    raise LoginRejected(self._rejection)
                await asyncio.sleep(wait_s)
            with suppress(MetadataError):  # While the file is being replaced, the last password is the best guess.
                self._password = self._user.password()
            self._rejection = ""
            try:
                token = await authenticate(pb.AuthenticateRequest(name=self._user.name, password=self._password))
            except LoginRejected as rejection:
                self._rejection = str(rejection)
                raise
            finally:
                self._not_before = self._clock() + LOGIN_INTERVAL_S
            self.headers = (*HEADERS, ("token", token)) if token else HEADERS
