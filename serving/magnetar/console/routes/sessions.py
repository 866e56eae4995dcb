"""The login sessions of a multi-user console.

1. Each user's queries and changes go to the cluster with the user's own token, so the cluster decides what the user may
   see and do. The token is kept only in memory, and the browser gets a random id instead.
2. Data that is the same for everyone with the `view` permission comes from the console's own queries, so that many
   users load the cluster no more than one user does.
3. The console polls the cluster for each user's permissions. A user whose token becomes invalid is logged out.
"""

import secrets
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TypeAlias

from starlette.types import ASGIApp

from magnetar.client import AccessIdentity, Client
from magnetar.console.data.query_cache import QueryCache
from magnetar.console.http.permissions import Permissions, permissions_of

LOGIN_S = 12 * 3600.0
IDLE_S = 3600.0
"""A session expires this long after its last request. A live page sends a request every 2 s while it is visible."""

LOGINS_MAX = 200
SESSIONS_PER_USER_MAX = 10
"""Maximum concurrent sessions of one user. Another login closes the oldest session."""

PERMISSIONS_S = 10.0
"""Interval between queries for a user's permissions."""


class LoginError(Exception):
    """A login failed. The message gives the cause and the remedy."""


class WrongToken(Exception):
    """The cluster does not recognize the token."""


@dataclass(frozen=True, slots=True)
class User:
    """A logged-in user with their own clients: one for queries, and one with a longer timeout for changes."""

    principal: str
    client: Client
    change_client: Client
    responses: QueryCache


ClientOf: TypeAlias = Callable[[str, bool], Client]
"""Creates a client for a token. If the second argument is True, the client has the longer timeout for changes."""

PagesOf: TypeAlias = Callable[[User, Permissions], ASGIApp]


class _Login:
    def __init__(self, user: User, stack: AsyncExitStack, now_s: float) -> None:
        self.user = user
        self.stack = stack
        self.began_s = self.used_s = now_s
        self.permissions: Permissions | None = None
        self.pages: ASGIApp | None = None

    def is_over(self, now_s: float) -> bool:
        return now_s > self.began_s + LOGIN_S or now_s > self.used_s + IDLE_S


class Sessions:
    """The active sessions. The object must be used and closed in a single event loop.

    Args:
        offered: The features that the console offers to a user who has all permissions.
    """

    def __init__(
        self,
        client_of: ClientOf,
        pages_of: PagesOf,
        offered: Permissions,
        response_s: float,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client_of = client_of
        self._pages_of = pages_of
        self._offered = offered
        self._response_s = response_s
        self._now = now
        self._logins: dict[str, _Login] = {}

    async def log_in(self, token: str) -> str:
        """Creates a session and returns its id for the cookie. Raises LoginError, WrongToken or MagnetarError."""
        await self._end_old()
        if len(self._logins) >= LOGINS_MAX:
            raise LoginError(f"{LOGINS_MAX} sessions are open, which is the limit: try again later")
        async with AsyncExitStack() as stack:
            client, change_client = [
                await stack.enter_async_context(self._client_of(token, for_changes)) for for_changes in (False, True)
            ]
            identity = await client.admin.access.whoami()
            if identity.mode != "enforce":
                raise LoginError(
                    "cannot log in because the cluster does not check tokens: an administrator can enable the checks "
                    "with `magnetar access mode enforce`"
                )
            if identity.principal == "anonymous":
                raise WrongToken
            responses = QueryCache(self._response_s)
            stack.push_async_callback(responses.close)
            login = _Login(User(identity.principal, client, change_client, responses), stack.pop_all(), self._now())
        self._current(login, identity)
        id = secrets.token_urlsafe(32)
        self._logins[id] = login
        await self._end_surplus(identity.principal)
        return id

    async def pages(self, id: str) -> ASGIApp | None:
        """Returns the pages of a session's user, or None if the session does not exist or has expired."""
        login = self._logins.get(id)
        if login is None or login.is_over(self._now()):
            await self.log_out(id)
            return None
        login.used_s = self._now()
        user = login.user
        identity = await user.responses.get("whoami", user.client.admin.access.whoami, PERMISSIONS_S)
        found = identity.value
        # Unless access control is enforced, a caller with a revoked token is anonymous and may do everything.
        is_unproven = found is not None and (found.mode, found.principal) != ("enforce", user.principal)
        if identity.is_refused or is_unproven:
            await self.log_out(id)
            return None
        # While the cluster is not responding, the user keeps the last known permissions.
        return login.pages if found is None else self._current(login, found)

    def _current(self, login: _Login, identity: AccessIdentity) -> ASGIApp:
        permissions = permissions_of((action for grant in identity.grants for action in grant.actions), self._offered)
        if login.pages is None or permissions != login.permissions:
            login.permissions, login.pages = permissions, self._pages_of(login.user, permissions)
        return login.pages

    async def log_out(self, id: str) -> None:
        login = self._logins.pop(id, None)
        if login is not None:
            await login.stack.aclose()

    async def close(self) -> None:
        for id in list(self._logins):
            await self.log_out(id)

    async def _end_old(self) -> None:
        for id in [id for id, login in self._logins.items() if login.is_over(self._now())]:
            await self.log_out(id)

    async def _end_surplus(self, principal: str) -> None:
        own = [id for id, login in self._logins.items() if login.user.principal == principal]
        for id in own[:-SESSIONS_PER_USER_MAX]:
            await self.log_out(id)
