"""Extracts the visible text of a console page, and submits its forms."""

import re
from html import unescape

import httpx

HERE = {"Sec-Fetch-Site": "same-origin"}


def forms_of(response: httpx.Response) -> list[dict[str, str]]:
    """The fields of each form in the main part, as a browser would send them."""
    main = response.text.partition("<main")[2]
    return [
        {
            unescape(name): unescape(value)
            for name, value in re.findall(r'<input type="\w+" name="([^"]*)" value="([^"]*)"', form)
        }
        for form in re.findall(r"<form(.*?)</form>", main, re.DOTALL)
    ]


async def change(browser: httpx.AsyncClient, path: str, typed: str = "", **values: str) -> tuple[str, str]:
    """Previews and confirms a change, and returns the text of both pages."""
    page = await browser.get(path)
    if values:
        page = await browser.post(path, data={**forms_of(page)[0], **values}, headers=HERE)
    planned = main_text(page)
    confirm = {**forms_of(page)[-1], **({"typed": typed} if typed else {})}
    return planned, main_text(await browser.post(path, data=confirm, headers=HERE))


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
