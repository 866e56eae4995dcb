"""Rules for the text of the manual."""

from __future__ import annotations

import re
import runpy

import pytest
from docs.manual import PAGES, ROOT

DOCS = ROOT / "docs"
TEXTS = {page.relative_to(DOCS).as_posix(): page.read_text() for page in PAGES if page.is_relative_to(DOCS)}


@pytest.mark.slow
def test_the_generated_references_match_the_code() -> None:
    pages = runpy.run_path(str(ROOT / "docs/site/tables.py"))["pages"]()
    outdated = [path.name for path, text in pages.items() if path.read_text() != text]
    assert not outdated, "run `make references`"


def test_the_index_lists_every_page() -> None:
    """The site's navigation is built from the index."""
    assert not set(TEXTS) - {"index.md", *re.findall(r"\]\((.+?)\)", TEXTS["index.md"])}
