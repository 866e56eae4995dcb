"""What a request says about itself: which page, and whether it came from this console."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias

from starlette.requests import Request

from magnetar.console.widgets.page import Page

QUERY_LENGTH_MAX = 300
"""Characters of a search for topics."""

PageOf: TypeAlias = Callable[[Request], Awaitable[Page]]


def topic_of(request: Request) -> str:
    return "/".join(request.path_params[part] for part in ("tenant", "namespace", "topic"))


def is_from_elsewhere(request: Request) -> bool:
    """A page of another site has led the browser here: nothing begins before a person has seen it."""
    return request.headers.get("sec-fetch-site", "none") in ("cross-site", "same-site")


def is_sent_by_this_site(request: Request) -> bool:
    """Whether a browser sent a form of this console. All browsers that send neither header are too old to use."""
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    if site is None and origin is None:
        return False
    return site in (None, "same-origin") and origin in (None, f"{request.url.scheme}://{request.headers['host']}")
