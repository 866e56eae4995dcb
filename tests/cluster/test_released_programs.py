"""Programs that were written for the first release run unchanged: they come from the repository's history."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from testing import public_names
from testing.released_version import released_environment, unpack_released

pytestmark = pytest.mark.together

CLIENT_TESTS = "tests/end_to_end/test_client_against_standalone.py"


def python(*arguments: str | Path, cwd: Path, **variables: str) -> str:
    command = [sys.executable, "-P", *arguments]
    ran = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-6000:] + ran.stderr[-2000:]
    return ran.stdout


def takes_the_same_calls(old: list[Any], new: list[Any]) -> bool:
    """Each parameter keeps its name, a default and, unless it is a keyword, its place. New ones have defaults."""
    by_name = {name: (place, kind, has_default) for place, (name, kind, has_default) in enumerate(new)}
    for place, (name, kind, had_default) in enumerate(old):
        if name not in by_name:
            return False
        new_place, new_kind, has_default = by_name.pop(name)
        if had_default > has_default or (kind != "KEYWORD_ONLY" and (new_place, new_kind) != (place, kind)):
            return False
    return all(has_default or kind.startswith("VAR_") for _, kind, has_default in by_name.values())


def test_names_arguments_options_settings_and_metrics_are_still_there(tmp_path: Path) -> None:
    released = released_environment(tmp_path / "sources")
    old, new = (json.loads(python(public_names.__file__, cwd=tmp_path, **variables)) for variables in (released, {}))
    assert set(new["names"]) - set(old["names"]), "the same version ran twice"
    assert set(old["names"]) - set(new["names"]) == set()
    changed = {
        name: (parameters, new["parameters"].get(name))
        for name, parameters in old["parameters"].items()
        if not takes_the_same_calls(parameters, new["parameters"].get(name, []))
    }
    assert changed == {}


def test_its_tests_of_the_client_pass(tmp_path: Path) -> None:
    unpack_released(tmp_path, CLIENT_TESTS)
    python("-m", "pytest", "-q", "--asyncio-mode=auto", f"--basetemp={tmp_path / 'data'}", CLIENT_TESTS, cwd=tmp_path)


@pytest.mark.long
def test_its_demo_holds_all_facts(tmp_path: Path) -> None:
    unpack_released(tmp_path, "tests/demo.py", "tests/data")
    python("tests/demo.py", cwd=tmp_path)
