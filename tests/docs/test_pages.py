"""Rules for the text of the manual."""

from __future__ import annotations

import runpy

import pytest
from docs.manual import ROOT


@pytest.mark.slow
def test_the_generated_references_match_the_code() -> None:
    pages = runpy.run_path(str(ROOT / "docs/site/tables.py"))["pages"]()
    outdated = [path.name for path, text in pages.items() if path.read_text() != text]
    assert not outdated, "run `make references`"
