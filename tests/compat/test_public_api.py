"""All that the last release offered to programs is still there, except for `breaks.py`. `public_api.py` recorded it."""

import json
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from compat.breaks import REMOVED

from testing.released_version import COMPAT_DATA, RELEASED


@pytest.fixture(scope="module")
def current():
    program = Path(__file__).with_name("public_api.py")
    return json.loads(subprocess.run([sys.executable, "-P", program], stdout=subprocess.PIPE, check=True).stdout)


def accepts_the_same_calls(old, new):
    """Each parameter keeps its name, its default and, unless it is keyword-only, its place. New ones have defaults."""
    by_name = {name: (place, kind, has_default) for place, (name, kind, has_default) in enumerate(new)}
    for place, (name, kind, had_default) in enumerate(old):
        if name not in by_name:
            return False
        new_place, new_kind, has_default = by_name.pop(name)
        has_moved = new_kind != kind or (new_place != place and kind != "VAR_KEYWORD")
        if had_default > has_default or (kind != "KEYWORD_ONLY" and has_moved):
            return False
    return all(has_default or kind.startswith("VAR_") for _, kind, has_default in by_name.values())


def is_removed(name):
    return any(fnmatchcase(name, pattern) for pattern in REMOVED)


def every_name(api):
    return {*api["names"], *(f"{name}({one[0]})" for name, listed in api["parameters"].items() for one in listed)}


@pytest.fixture(scope="module")
def old():
    return json.loads((COMPAT_DATA / f"api-{RELEASED}.json").read_text())


def test_names_arguments_options_settings_and_metrics_are_still_there(old, current):
    assert [name for name in set(old["names"]) - set(current["names"]) if not is_removed(name)] == []
    changed = {}
    for name, parameters in old["parameters"].items():
        kept, now = [one for one in parameters if not is_removed(f"{name}({one[0]})")], current["parameters"].get(name)
        if not is_removed(name) and not accepts_the_same_calls(kept, now or []):
            changed[name] = kept, now
    assert changed == {}


def test_every_listed_break_is_one(old, current):
    gone = every_name(old) - every_name(current)
    assert [pattern for pattern in REMOVED if not any(fnmatchcase(name, pattern) for name in gone)] == []
