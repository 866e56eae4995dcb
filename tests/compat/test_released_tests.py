"""The run of a release's tests against the working tree (`released/run.py`) notices what it has to notice."""

import os
import shutil
import subprocess
import sys

import pytest
from compat.released.repeats import without_repeats
from compat.released.selection import SELECTION, Selection

from testing.released_version import RELEASES, REPOSITORY, unpack_released

pytestmark = pytest.mark.system

RELEASE = "93672703"
WORKERS = "client/consumer/test_running_workers.py"
KEEPS = f"{WORKERS}::test_a_plain_function_runs_in_a_thread"
BREAKS = f"{WORKERS}::test_no_more_handlers_run_than_asked_for"
WITHOUT_HEADER = "test_rows_of_a_table_without_a_header_are_sent_also_if_they_are_like_the_first"


def run(*arguments, first_on_path=""):
    command = [sys.executable, "-m", "compat.released.run", f"--release={RELEASE}", *arguments]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(first_on_path), str(REPOSITORY / "tests")])}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture(autouse=True)
def history(tmp_path):
    unpack_released(tmp_path, "LICENSE", release=RELEASE)


def test_a_planted_break_fails_the_run(tmp_path):
    client = shutil.copytree(REPOSITORY / "client/magnetar/client", tmp_path / "magnetar/client")
    with (client / "_consumer/worker.py").open("a") as file:
        file.write("\n_init = Workload.__init__\nWorkload.__init__ = lambda self, n, *a: _init(self, n + 1, *a)\n")
    ran = run(f"--only={KEEPS}", f"--only={BREAKS}", first_on_path=tmp_path)
    assert ran.returncode == 1
    assert f"FAILED tests/{BREAKS}" in ran.stdout
    assert "1 failed, 1 passed" in ran.stdout


def test_an_expected_failure_that_passes_or_fails_in_another_way_fails_the_run(tmp_path):
    selection, other = tmp_path / "selection.toml", "cli/input/test_saved_files.py"
    entry = f'[[corrected]]\nwrong_result = "None."\nfails_with = "none"\ntests = ["{BREAKS}"]\n'
    selection.write_text(SELECTION.read_text().replace("[b'logout,ok']", "another error") + entry)
    ran = run(f"--only={BREAKS}", f"--only={other}::{WITHOUT_HEADER}", f"--selection={selection}")
    assert "2 failed" in ran.stdout
    assert ran.returncode == 1
    assert "[XPASS(strict)] None." in ran.stdout


@pytest.mark.parametrize("changed", ["", "area/test_a.py", "conftest.py", "testing/world.py", "area/values.py"])
def test_a_file_runs_again_only_if_it_or_something_that_it_uses_differs(tmp_path, changed):
    files = {
        "area/test_a.py": "from testing import world",
        "conftest.py": "",
        "testing/world.py": "def start():\n    import area.values",
        "area/values.py": "",
    }
    for release in ("older", "newer"):
        for name, text in files.items():
            (path := tmp_path / release / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\nLIMIT = {release if name == changed else 1!r}  # {release}")
    names, seen = ["area/test_a.py", "area/test_a.py::test_one"], set()
    assert without_repeats(tmp_path / "older", names, seen) == names
    assert without_repeats(tmp_path / "newer", names, seen) == (names if changed else names[1:])


def test_the_selection_covers_the_newest_release():
    assert Selection.releases(SELECTION) == list(RELEASES[2:])


@pytest.mark.parametrize("release", Selection.releases(SELECTION))
def test_the_selection_names_only_tests_that_the_release_has(tmp_path, release):
    unpack_released(tmp_path, "tests", release=release)
    selection = Selection.load(SELECTION, release)
    assert selection.quick
    for test in (*selection.quick, *selection.expected, *selection.internal):
        file, _, name = test.partition("[")[0].partition("::")
        assert f"def {name or 'test_'}" in (tmp_path / "tests" / file).read_text(), test
