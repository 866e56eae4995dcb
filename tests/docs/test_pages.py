"""Rules for the text of the manual."""

import re
import runpy

import pytest
from docs.manual import PAGES, ROOT

GUIDE_WORDS_MAX = 1_200
ALL_GUIDES_WORDS_MAX = 46_000
NOT_GUIDES = ("reference/", "internals/", "start/glossary.md", "operations/alerts.md")
DOCS = ROOT / "docs"
TEXTS = {page.relative_to(DOCS).as_posix(): page.read_text() for page in PAGES if page.is_relative_to(DOCS)}
GUIDE_WORDS = {name: len(text.split()) for name, text in TEXTS.items() if not name.startswith(NOT_GUIDES)}


@pytest.mark.slow
def test_the_generated_references_match_the_code() -> None:
    pages = runpy.run_path(str(ROOT / "docs/site/tables.py"))["pages"]()
    outdated = [path.name for path, text in pages.items() if path.read_text() != text]
    assert not outdated, "run `make references`"


def test_the_index_lists_every_page() -> None:
    """The site's navigation is built from the index."""
    assert not set(TEXTS) - {"index.md", *re.findall(r"\]\((.+?)\)", TEXTS["index.md"])}


def test_a_guide_is_short() -> None:
    too_long = {name: count for name, count in GUIDE_WORDS.items() if count > GUIDE_WORDS_MAX}
    assert not too_long, "split the guide, or move its exact rules to the reference"


def test_the_guides_together_stay_short() -> None:
    """The reference has no limit, because its rules need full sentences and their reasons."""
    words = sum(GUIDE_WORDS.values())
    assert words <= ALL_GUIDES_WORDS_MAX, "move exact rules to the reference, or remove what another page already says"


def test_only_the_upgrade_notes_name_old_feature_levels() -> None:
    named = {name for name, text in TEXTS.items() if re.search(r"\blevel(\]\(\S+\))?\s+(\d|10|11)\b", text)}
    assert named <= {"reference/upgrade-notes.md"}
