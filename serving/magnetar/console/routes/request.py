"""Helpers that inspect a request: which page it is for, and whether it came from this console."""

from collections.abc import Awaitable, Callable
from typing import TypeAlias

from starlette.requests import Request

from magnetar.console.widgets.page import Page
from magnetar.console.widgets.paging import Paging

QUERY_LENGTH_MAX = 300
"""Maximum length of a topic search, in characters."""

PAGES_MAX = 1_000_000

PageOf: TypeAlias = Callable[[Request], Awaitable[Page]]


def topic_of(request: Request) -> str:
    return "/".join(request.path_params[part] for part in ("tenant", "namespace", "topic"))


def number_in(request: Request, name: str) -> int | None:
    """Returns a number from the query string, or None if it is missing, invalid or too large."""
    text = request.query_params.get(name, "")
    return int(text) if text.isdecimal() and len(text) < 10 else None


def paging_of(request: Request) -> Paging:
    query = request.query_params.get("q", "").strip()[:QUERY_LENGTH_MAX]
    return Paging(query, min(number_in(request, "page") or 1, PAGES_MAX))


def is_from_elsewhere(request: Request) -> bool:
    """Returns whether another site sent the browser here. If so, nothing may run until the user has seen the page."""
    return request.headers.get("sec-fetch-site", "none") in ("cross-site", "same-site")


def is_sent_by_this_site(request: Request) -> bool:
    """Returns whether a form was submitted from this console. Browsers that send neither header are unsupported."""
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    if site is None and origin is None:
        return False
    return site in (None, "same-origin") and origin in (None, f"{request.url.scheme}://{request.headers['host']}")
