"""The examples of the last release's manual run against this version, with only the edits in `breaks.py`.

`docs/test_examples.py` runs the current manual, so a page runs here only if the current one lacks some of its examples.
"""

import subprocess
from functools import cache

import pytest
from compat.breaks import EDITS
from docs.manual import ROOT, RUN_ELSEWHERE, blocks_in
from docs.test_examples import PAGE_S, READ_BEFORE, run_page, server  # noqa: F401

from testing.released_version import RELEASED


def git(*arguments):
    return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True)


@cache
def upgraded_text(name):
    text = git("show", f"{RELEASED}:{name}")
    for edit in EDITS:
        if edit.page == name:
            assert edit.old in text, edit
            text = text.replace(edit.old, edit.new)
    return text


def examples(text):
    return [(one.language, one.text, one.saved_as) for one in blocks_in(text) if one.is_run and one.language]


def is_covered(name):
    """Returns whether the current page begins with the same examples, and so do the pages that it continues."""
    old = examples(upgraded_text(name))
    new = examples((ROOT / name).read_text()) if (ROOT / name).exists() else []
    earlier = (str(one.relative_to(ROOT)) for one in READ_BEFORE.get(ROOT / name, ()))
    return old == new[: len(old)] and all(map(is_covered, earlier))


def changed_pages():
    try:
        changed = git("diff", "--name-only", "--no-renames", "--diff-filter=DM", RELEASED, "--", "docs/*.md").split()
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"this checkout lacks commit {RELEASED}, fetch it whole", allow_module_level=True)
    names = {*changed, *(edit.page for edit in EDITS), *(str(one.relative_to(ROOT)) for one in READ_BEFORE)}
    # The README always runs, so that this test is never empty.
    return [
        "README.md",
        *sorted(one for one in names - {"README.md"} if ROOT / one not in RUN_ELSEWHERE and not is_covered(one)),
    ]


def released_page(name, folder):
    (page := folder / (ROOT / name).name).write_text(upgraded_text(name))
    return page


@pytest.fixture
def page(name, tmp_path_factory):
    return released_page(name, tmp_path_factory.mktemp("manual"))


@pytest.mark.timeout(PAGE_S + 30)
@pytest.mark.parametrize("name", changed_pages())
def test_a_released_page_runs_and_prints_what_it_shows(name, page, server, tmp_path_factory):  # noqa: F811
    folder = tmp_path_factory.mktemp
    earlier = [released_page(str(one.relative_to(ROOT)), folder("manual")) for one in READ_BEFORE.get(ROOT / name, ())]
    for one in (*earlier, page):
        run_page(one, server, folder("session"), folder("bin"))
