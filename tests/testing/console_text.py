"""Extracts the visible text of a console page."""

from __future__ import annotations

import re

import httpx


def main_text(response: httpx.Response) -> str:
    """Its main part without tags."""
    assert response.status_code == 200
    main = response.text.partition("<main")[2].partition(">")[2].partition("</main>")[0]
    return " ".join(re.sub(r"<[^>]+>", " ", main).split())


def body_text(response: httpx.Response) -> str:
    """All of it without tags, also of an error."""
    return " ".join(re.sub(r"<[^>]+>", " ", response.text.partition("<body")[2].partition(">")[2]).split())


async def text_of(browser: httpx.AsyncClient, path: str, **query: str) -> str:
    return main_text(await browser.get(path, params=query or None))
