"""The entry point of a multi-user console: handles the login and routes each user to their own pages.

The browser keeps the session id in a cookie that scripts cannot read and that is sent only to this console.
"""

import asyncio
import re
import time
from urllib.parse import quote

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount
from starlette.types import Receive, Scope, Send

from magnetar.client import MagnetarError, NotAuthenticated
from magnetar.console.http.site import Site
from magnetar.console.rendering import rendered, static_files
from magnetar.console.routes.login_throttle import WrongAttempts
from magnetar.console.routes.request import is_sent_by_this_site
from magnetar.console.routes.sessions import LOGIN_S, LoginError, Sessions, WrongToken
from magnetar.console.widgets.form import FormField, PageForm, parsed
from magnetar.console.widgets.page import Page, Remark, remark

LOGIN, LOGOUT = "/login", "/logout"
BODY_BYTES_MAX = 16 << 10
FORM_S = 10.0
"""Time allowed for the login form to arrive."""

FIELD = "secret"
LOGINS_AT_ONCE = 8
"""Maximum number of concurrent login attempts. Each attempt queries the cluster."""

_TOKEN = re.compile(r"[\w.~+=-]+", re.ASCII)

WRONG_TOKEN = "The token is not valid, or has expired: `magnetar access token create` creates a new one"


class LoginPages:
    """An ASGI application that handles login and logout, and passes other requests to the logged-in user's pages."""

    def __init__(self, site: Site, sessions: Sessions) -> None:
        self._site = site
        self._sessions = sessions
        self._wrong = WrongAttempts(time.monotonic)
        self._static = Starlette(routes=[Mount("/static", static_files())])
        self._in_flight = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        path = request.url.path
        if path.startswith("/static/"):
            await self._static(scope, receive, send)
            return
        id = request.cookies.get(self._site.cookie, "")
        if path == LOGIN:
            await (await self._log_in(request, id))(scope, receive, send)
        elif path == LOGOUT:
            await (await self._log_out(request, id))(scope, receive, send)
        elif (pages := await self._sessions.pages(id)) is not None:
            await pages(scope, receive, send)
        else:
            await _to_login(request)(scope, receive, send)

    async def _log_in(self, request: Request, before: str) -> Response:
        """Shows or handles the login form. `before` is the id of the browser's previous session."""
        if request.method != "POST":
            return _login_page(request)
        if not is_sent_by_this_site(request):
            return PlainTextResponse("the request came from another website: use the console's login page\n", 403)
        address = request.client.host if request.client else ""
        if wait_s := self._wrong.wait_s(address):
            return _login_page(request, f"Too many failed logins from your IP address: wait {wait_s:.0f} s", 429)
        try:
            async with asyncio.timeout(FORM_S):
                token = await _token(request)
            id = await self._entered(token)
        except NotAuthenticated, WrongToken:
            self._wrong.add(address)
            return _login_page(request, WRONG_TOKEN, 403)
        except (LoginError, MagnetarError) as error:
            return _login_page(request, str(error), 503)
        except TimeoutError:
            return _login_page(request, f"The token did not arrive within {FORM_S:g} s: try again", 408)
        await self._sessions.log_out(before)
        response = RedirectResponse(_wanted(request), 303)
        response.set_cookie(
            self._site.cookie, id, int(LOGIN_S), secure=self._site.scheme == "https", httponly=True, samesite="lax"
        )
        return response

    async def _entered(self, token: str) -> str:
        """Logs in and returns the session id. Raises the same errors as `Sessions.log_in`."""
        if self._in_flight >= LOGINS_AT_ONCE:
            raise LoginError("too many logins are in progress: try again")
        self._in_flight += 1
        try:
            return await self._sessions.log_in(token)
        finally:
            self._in_flight -= 1

    async def _log_out(self, request: Request, id: str) -> Response:
        if request.method != "POST" or not is_sent_by_this_site(request):
            return PlainTextResponse("to log out, use the Log out button in the console\n", 403)
        await self._sessions.log_out(id)
        response = RedirectResponse(LOGIN, 303)
        response.delete_cookie(self._site.cookie, secure=self._site.scheme == "https", httponly=True, samesite="lax")
        return response


def _login_page(request: Request, problem: str = "", status: int = 200) -> Response:
    remarks: list[Remark] = [remark("bad", problem)] if problem else []
    field = FormField(FIELD, "token", kind="password", hint="your access token for this cluster")
    page = Page(
        "Log in",
        "Your token's permissions determine what you can see and change.",
        remarks=remarks,
        form=PageForm([field], "Log in", is_change=True),
        is_live=False,
    )
    return rendered(request, page, status=status)


async def _token(request: Request) -> str:
    """Reads the token from the form. Raises WrongToken if the input cannot be a token."""
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > BODY_BYTES_MAX:
            raise WrongToken
    try:
        token = parsed(bytes(body)).get(FIELD, "").strip()
    except ValueError:
        raise WrongToken from None
    if not _TOKEN.fullmatch(token):
        raise WrongToken
    return token


def _to_login(request: Request) -> Response:
    """Redirects to the login page. A background refresh gets status 401 instead, which makes its page reload."""
    if request.headers.get("sec-fetch-dest", "document") != "document":
        return PlainTextResponse("log in first\n", 401)
    path = request.scope["raw_path"].decode("latin-1")  # Keep the quoting, because a name may contain a slash.
    wanted = f"{path}?{request.url.query}" if request.url.query else path
    return RedirectResponse(LOGIN if wanted == "/" else f"{LOGIN}?next={quote(wanted, safe='')}", 303)


def _wanted(request: Request) -> str:
    """Returns the page to open after the login, which is never on another site."""
    wanted = request.query_params.get("next", "/")
    is_plain = wanted.isascii() and wanted.isprintable() and "\\" not in wanted
    return wanted if is_plain and wanted.startswith("/") and not wanted.startswith("//") else "/"
