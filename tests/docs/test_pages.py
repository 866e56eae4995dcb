"""Rules for the text of the manual."""

from __future__ import annotations

import re
import runpy

import pytest
from docs.manual import PAGES, ROOT

GUIDE_WORDS_MAX = 1_200
MANUAL_WORDS_MAX = 93_000
GENERATED = ("reference/subcommands.md", "reference/settings.md", "reference/metrics.md", "operations/alerts.md")
NOT_GUIDES = ("reference/", "internals/", "start/glossary.md", "operations/alerts.md")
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


def test_a_guide_is_short() -> None:
    words = {name: len(text.split()) for name, text in TEXTS.items() if not name.startswith(NOT_GUIDES)}
    too_long = {name: count for name, count in words.items() if count > GUIDE_WORDS_MAX}
    assert not too_long, "split the guide, or move its exact rules to the reference"


def test_the_hand_written_manual_does_not_grow() -> None:
    words = sum(len(text.split()) for name, text in TEXTS.items() if name not in GENERATED)
    assert words <= MANUAL_WORDS_MAX, "remove what another page, a docstring or an error message already says"


def test_only_the_upgrade_pages_name_feature_levels() -> None:
    named = {name for name, text in TEXTS.items() if re.search(r"\blevel(\]\(\S+\))?\s+\d\b", text)}
    assert named - {"operations/upgrade.md"} == {"reference/upgrade-notes.md"}
