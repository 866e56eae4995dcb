"""Everything that a released commit offered to programs is still there. `public_api.py` recorded it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from testing.released_version import COMPAT_DATA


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
        if had_default > has_default or (kind != "KEYWORD_ONLY" and (new_place, new_kind) != (place, kind)):
            return False
    return all(has_default or kind.startswith("VAR_") for _, kind, has_default in by_name.values())


def test_names_arguments_options_settings_and_metrics_are_still_there(current):
    old = json.loads((COMPAT_DATA / "api-df0637d0.json").read_text())
    assert set(old["names"]) - set(current["names"]) == set()
    changed = {
        name: (parameters, current["parameters"].get(name))
        for name, parameters in old["parameters"].items()
        if not accepts_the_same_calls(parameters, current["parameters"].get(name, []))
    }
    assert changed == {}
