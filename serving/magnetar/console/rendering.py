"""Renders pages as HTML, using one template for all pages."""

import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from urllib.parse import quote

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.staticfiles import StaticFiles

from magnetar.console.widgets.page import Page, pieces
from magnetar.text.format import printable, printable_lines

FOLDER = Path(__file__).parent

ROWS_MAX = 500
"""No table shows more rows than this. Lists that are expected to be long have pages instead."""

AREAS = {"/bookies": "/storage", "/rebalancing": "/storage", "/messages": "/topics"}
"""The navigation link that is highlighted for URLs that have no link of their own."""


def rendered(
    request: Request,
    page: Page,
    navigation: Sequence[tuple[str, str]] = (),
    *,
    token: str = "",
    user: str = "",
    status: int = 200,
) -> Response:
    """Renders a page as an HTML response.

    Args:
        navigation: The title and URL of each navigation link. If empty, the search field is hidden too.
        token: The CSRF token, which proves that a form came from this console.
        user: The name of the logged-in user.
    """
    area = "/" + request.url.path.split("/")[1]
    shown = _template().render(
        page=page,
        path=quote(request.scope["path"]),
        area=AREAS.get(area, area),
        name=request.query_params.get("name"),
        rows_max=ROWS_MAX,
        pages=navigation,
        token=token,
        user=user,
        key=_keys(),
    )
    return HTMLResponse(shown, status)


def _keys() -> Callable[..., str]:
    """Returns a function that derives an element's id from what identifies it. The ids of one page are distinct."""
    used = Counter[int]()

    def key(*parts: object) -> str:
        digest = zlib.crc32(ascii(parts).encode())
        used[digest] += 1
        return f"k{digest:x}-{used[digest]}"

    return key


def static_files() -> StaticFiles:
    return StaticFiles(directory=FOLDER / "static")


@cache
def _template() -> Template:
    templates = Environment(
        loader=FileSystemLoader(FOLDER / "templates"), autoescape=True, undefined=StrictUndefined, trim_blocks=True
    )
    templates.filters["visible"] = printable
    templates.filters["lines"] = printable_lines
    templates.filters["pieces"] = pieces
    return templates.get_template("page.html")
