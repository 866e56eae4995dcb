"""Programs that were written for the first release run unchanged: they come from the repository's history."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testing.released_version import unpack_released

pytestmark = pytest.mark.together

CLIENT_TESTS = "tests/end_to_end/test_client_against_standalone.py"


def python(*arguments: str | Path, cwd: Path, **variables: str) -> str:
    command = [sys.executable, "-P", *arguments]
    ran = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-6000:] + ran.stderr[-2000:]
    return ran.stdout


def test_its_tests_of_the_client_pass(tmp_path: Path) -> None:
    unpack_released(tmp_path, CLIENT_TESTS)
    python("-m", "pytest", "-q", "--asyncio-mode=auto", f"--basetemp={tmp_path / 'data'}", CLIENT_TESTS, cwd=tmp_path)


@pytest.mark.long
def test_its_demo_holds_all_facts(tmp_path: Path) -> None:
    unpack_released(tmp_path, "tests/demo.py", "tests/data")
    python("tests/demo.py", cwd=tmp_path)
