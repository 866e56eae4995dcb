"""Who is logged in to a console that serves several people.

1. Each person's questions and changes go to the cluster with their own token, so the cluster decides what they see and
   do. The token is in memory only; the browser gets a random id instead.
2. What everyone with the right `view` sees alike comes from the console's own questions, so that many people cost the
   cluster no more than one.
3. The cluster is asked again and again which rights a person has. Who loses the token loses the login, too.
"""

from __future__ import annotations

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
"""A login ends so long after its last request. A page that updates itself sends one every 2 s while it is in view."""

LOGINS_MAX = 200
OF_A_PERSON_MAX = 10
"""Logins at a time. A further one ends the oldest."""

PERMISSIONS_S = 10.0
"""Between two questions for a person's rights."""


class LoginError(Exception):
    """The message has cause and remedy."""


class WrongToken(Exception):
    """The cluster does not know it."""


@dataclass(frozen=True, slots=True)
class Person:
    """A person with clients of their own: `client` for questions, `patient` for changes."""

    principal: str
    client: Client
    patient: Client
    responses: QueryCache


ClientOf: TypeAlias = Callable[[str, bool], Client]
"""For a token; True: for changes, which may take longer."""

PagesOf: TypeAlias = Callable[[Person, Permissions], ASGIApp]


class _Login:
    def __init__(self, person: Person, stack: AsyncExitStack, now_s: float) -> None:
        self.person = person
        self.stack = stack
        self.began_s = self.used_s = now_s
        self.permissions: Permissions | None = None
        self.pages: ASGIApp | None = None

    def is_over(self, now_s: float) -> bool:
        return now_s > self.began_s + LOGIN_S or now_s > self.used_s + IDLE_S


class People:
    """Use it within one event loop, and close it there. offered: to who has all rights."""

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
        """The id of the login, for the cookie. Raises LoginError, WrongToken, MagnetarError."""
        await self._end_old()
        if len(self._logins) >= LOGINS_MAX:
            raise LoginError(f"{LOGINS_MAX} people are logged in, which is the limit: try again later")
        async with AsyncExitStack() as stack:
            client, patient = [
                await stack.enter_async_context(self._client_of(token, is_patient)) for is_patient in (False, True)
            ]
            identity = await client.admin.access.whoami()
            if identity.mode != "enforce":
                raise LoginError(
                    "the cluster does not check tokens, so a login would prove nothing: an administrator can change "
                    "that with `magnetar access mode enforce`"
                )
            if identity.principal == "anonymous":
                raise WrongToken
            responses = QueryCache(self._response_s)
            stack.push_async_callback(responses.close)
            login = _Login(Person(identity.principal, client, patient, responses), stack.pop_all(), self._now())
        self._current(login, identity)
        id = secrets.token_urlsafe(32)
        self._logins[id] = login
        await self._end_surplus(identity.principal)
        return id

    async def pages(self, id: str) -> ASGIApp | None:
        """What the person with this login sees; None: there is no such login, or it is over."""
        login = self._logins.get(id)
        if login is None or login.is_over(self._now()):
            await self.log_out(id)
            return None
        login.used_s = self._now()
        person = login.person
        identity = await person.responses.get("whoami", person.client.admin.access.whoami, PERMISSIONS_S)
        found = identity.value
        # Unless access is enforced, a caller with a revoked token is an anonymous one, who may do everything.
        is_unproven = found is not None and (found.mode, found.principal) != ("enforce", person.principal)
        if identity.is_refused or is_unproven:
            await self.log_out(id)
            return None
        # While the cluster is silent, the console goes on to offer the same.
        return login.pages if found is None else self._current(login, found)

    def _current(self, login: _Login, identity: AccessIdentity) -> ASGIApp:
        permissions = permissions_of((action for grant in identity.grants for action in grant.actions), self._offered)
        if login.pages is None or permissions != login.permissions:
            login.permissions, login.pages = permissions, self._pages_of(login.person, permissions)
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
        own = [id for id, login in self._logins.items() if login.person.principal == principal]
        for id in own[:-OF_A_PERSON_MAX]:
            await self.log_out(id)
