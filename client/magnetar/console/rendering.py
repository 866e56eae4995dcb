"""Pages as HTML: one template for all."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.staticfiles import StaticFiles

from magnetar.console.widgets.page import Page
from magnetar.text.format import printable, printable_lines

FOLDER = Path(__file__).parent


def rendered(
    request: Request,
    page: Page,
    navigation: Sequence[tuple[str, str]] = (),
    *,
    token: str = "",
    person: str = "",
    status: int = 200,
) -> Response:
    """navigation: titles and addresses; without any there is no search either. token: that proves where a form comes
    from. person: who is logged in."""
    shown = _template().render(page=page, path=request.url.path, pages=navigation, token=token, person=person)
    return HTMLResponse(shown, status)


def static_files() -> StaticFiles:
    return StaticFiles(directory=FOLDER / "static")


@cache
def _template() -> Template:
    templates = Environment(
        loader=FileSystemLoader(FOLDER / "templates"), autoescape=True, undefined=StrictUndefined, trim_blocks=True
    )
    templates.filters["visible"] = printable
    templates.filters["lines"] = printable_lines
    return templates.get_template("page.html")
