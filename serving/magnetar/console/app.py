"""The console's web application: maps URLs to pages and decides which requests are allowed.

A GET request changes nothing in the cluster. It opens idle shards only to read messages or to preview a change.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from urllib.parse import urlencode

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from magnetar.client import Client
from magnetar.console.data.downloads import limit_downloads
from magnetar.console.data.history import TrafficHistory
from magnetar.console.data.query_cache import ClusterAccess, QueryCache, responses_used
from magnetar.console.http.permissions import Permissions
from magnetar.console.http.site import Site
from magnetar.console.rendering import rendered, static_files
from magnetar.console.routes.actions import ChangePages, ChangesOf
from magnetar.console.routes.geo import GeoPages
from magnetar.console.routes.live import LivePages
from magnetar.console.routes.messages import MessagePages
from magnetar.console.routes.pipelines import PipelinePages
from magnetar.console.routes.request import QUERY_LENGTH_MAX, PageOf
from magnetar.console.views.staleness import staleness
from magnetar.console.views.undo import UNDO_PATH
from magnetar.console.widgets.page import Page, message_path
from magnetar.text.position import message_id

HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": (
        "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; script-src 'self'; style-src 'self'; "
        "connect-src 'self'; img-src 'self'; form-action 'self'"
    ),
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
}

TOPIC_NAVIGATION = (
    ("Topics", "/topics"),
    ("Consumer groups", "/groups"),
    ("Schemas", "/schemas"),
    ("Pipelines", "/pipelines"),
    ("Undo", UNDO_PATH),
)
NAVIGATION = (("Cluster", "/"), *TOPIC_NAVIGATION, ("Storage", "/storage"), ("Brokers", "/brokers"), ("Geo", "/geo"))


def create_app(
    client: Client,
    responses: QueryCache,
    permissions: Permissions = Permissions(),
    history: TrafficHistory | None = None,
    change_client: Client | None = None,
) -> ASGIApp:
    """Creates the application for local users. The clients must have been entered in the application's event loop."""
    asking = ClusterAccess(client, responses, change_client)
    return guarded(pages_of(asking, asking, permissions, history or TrafficHistory(), change_client or client), Site())


def pages_of(
    own: ClusterAccess,
    shared: ClusterAccess,
    permissions: Permissions,
    history: TrafficHistory,
    change_client: Client,
    user: str = "",
) -> ASGIApp:
    """Creates an application with all pages as one user sees them.

    Args:
        own: Queries the cluster with this user's permissions.
        shared: Queries the data that is the same for all users who may view the cluster.
        change_client: A client with a longer timeout, for changes.
        user: The name of the logged-in user.
    """
    navigation = list(NAVIGATION if permissions.cluster else TOPIC_NAVIGATION)
    changes = ChangePages(change_client)

    def shown(page_of: PageOf) -> Callable[[Request], Awaitable[Response]]:
        async def response(request: Request) -> Response:
            with responses_used() as used:
                page = await page_of(request)
            page = replace(page, staleness=staleness(used))
            return rendered(request, page, navigation, token=changes.token, user=user)

        return response

    async def not_found(request: Request, _error: Exception | None = None) -> Response:
        page = Page("Page not found", "The console has no page at this address", is_live=False)
        return rendered(request, page, navigation, user=user, status=404)

    def changing(changes_of: ChangesOf) -> Callable[[Request], Awaitable[Response]]:
        async def response(request: Request) -> Response:
            change = changes_of(request).get(request.path_params["change"])
            if change is None:
                return await not_found(request)
            if request.method != "POST":
                found: Page | Response = await changes.show(request, change)
            else:
                found = await changes.receive(request, change)
                own.responses.renew()
                shared.responses.renew()
            if isinstance(found, Response):
                return found
            return rendered(request, found, navigation, token=changes.token, user=user)

        return response

    messages = MessagePages(own.client, shared.searches, shows_messages=permissions.messages)
    live = LivePages(own, shared if permissions.cluster else own, permissions, history)
    pipelines = PipelinePages(own, shared.searches, shows_messages=permissions.messages)
    geo = GeoPages(shared if permissions.cluster else own)
    pages = {**messages.routes(), **live.routes(), **pipelines.routes(), **geo.routes()}
    # A console without a login uses its own token for every local user. If it is read-only, it must not show them the
    # grants that this token may list.
    if user or permissions.changes:
        pages["/access"] = live.access
        navigation.append(("Access", "/access"))
    routes = [Route(path, shown(page_of), methods=["GET"]) for path, page_of in pages.items()]
    if permissions.changes:
        routes += [Route(path, changing(of), methods=["GET", "POST"]) for path, of in changes.routes().items()]
    routes.append(Route("/search", search, methods=["GET"]))
    files = {
        "/topics/{tenant}/{namespace}/{topic}/messages/download": messages.download,
        "/messages/{id}/payload": messages.payload,
    }
    routes += [Route(path, limit_downloads(shared.downloads, of), methods=["GET"]) for path, of in files.items()]
    return Starlette(routes=[*routes, Mount("/static", static_files())], exception_handlers={404: not_found})


async def search(request: Request) -> Response:
    """Handles the search field at the top of each page. A message id opens the message, other text finds topics."""
    query = request.query_params.get("q", "").strip()[:QUERY_LENGTH_MAX]
    id = message_id(query)
    return RedirectResponse("/topics?" + urlencode({"q": query}) if id is None else message_path(id), 303)


def guarded(app: ASGIApp, site: Site) -> ASGIApp:
    """Wraps an application to reject requests that are not addressed to the site, and adds HEADERS to all responses.

    Other sites may link to pages but may not load them as images or frames, because every message that a page shows is
    read from the cluster.
    """

    async def response(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                added = [(name.lower().encode(), value.encode()) for name, value in HEADERS.items()]
                message["headers"] = [*message["headers"], *added]
            await send(message)

        handler = app
        if not _is_meant(scope, site):
            handler = _misdirected(site)
        elif _is_part_of_another_site(scope):
            handler = _EMBEDDING_FORBIDDEN
        if site.host:
            # Restore the scheme and host that the browser used. A TLS proxy forwards plain HTTP and may add the port.
            others = [(name, value) for name, value in scope["headers"] if name != b"host"]
            scope = {**scope, "scheme": site.scheme, "headers": [(b"host", site.host.encode()), *others]}
        await handler(scope, receive, send_with_headers)

    return response


def _misdirected(site: Site) -> Response:
    where = site if site.host else "http://127.0.0.1:PORT"
    return PlainTextResponse(f"the console is not served under this host name: open it at {where}\n", 421)


_EMBEDDING_FORBIDDEN = PlainTextResponse("other websites may link to the console, but may not embed its pages\n", 403)


def _is_part_of_another_site(scope: Scope) -> bool:
    headers = dict(scope["headers"])
    is_elsewhere = headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site")
    return is_elsewhere and headers.get(b"sec-fetch-dest", b"document") != b"document"


def _is_meant(scope: Scope, site: Site) -> bool:
    hosts = [value.decode("latin-1") for name, value in scope["headers"] if name == b"host"]
    return len(hosts) == 1 and site.is_meant(hosts[0])
