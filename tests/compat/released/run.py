"""Runs the manual's examples and the tests of public interfaces from a released commit against the working tree.

The release is unpacked without its sources, so its tests import and start the current Magnetar. The helpers in
`tests/testing` build servers from internal classes, and are therefore taken from the working tree too. `selection.toml`
lists the tests and their expected failures. A test file that several releases have in common runs only once. Arguments
after `--` go to pytest.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from compat.released.repeats import without_repeats
from compat.released.selection import SELECTION, Selection

from testing.released_version import REPOSITORY, SOURCES, unpack_released


def prepare(folder: Path, release: str, selection: Selection) -> None:
    """Unpacks the release, and replaces its sources and helpers by those of the working tree."""
    try:
        unpack_released(folder, release=release)
    except pytest.skip.Exception as error:
        sys.exit(str(error))
    for source in SOURCES:
        shutil.rmtree(folder / source)
        (folder / source).symlink_to(REPOSITORY / source)
    ignored = shutil.ignore_patterns("__pycache__", *selection.released_helpers)
    shutil.copytree(REPOSITORY / "tests/testing", folder / "tests/testing", ignore=ignored, dirs_exist_ok=True)
    for file in selection.current_fixtures:
        shutil.copy(REPOSITORY / "tests" / file, folder / "tests" / file)
    shutil.copy(Path(__file__).with_name("selection.py"), folder / "tests/released_selection.py")


def passes(release: str, asked: argparse.Namespace, seen: set[str]) -> bool:
    selection = Selection.load(asked.selection, release)
    with tempfile.TemporaryDirectory(prefix="released-") as name:
        prepare(folder := Path(name), release, selection)
        tests = asked.only or (selection.quick if asked.quick else selection.tests)
        present = [one for one in tests if (folder / "tests" / one.partition("::")[0]).exists()]
        if not present:
            sys.exit(f"commit {release} has none of these tests: {', '.join(tests)}")
        new = without_repeats(folder / "tests", present, seen)
        if repeated := len(present) - len(new):
            print(f"Test files of {release} that have already run for another release: {repeated}", flush=True)
        if not new:
            return True
        command = [
            sys.executable, "-m", "pytest", "-q", "-o", "addopts=--import-mode=importlib", "-p", "no:cacheprovider",
            "-p", "released_selection", f"--release={release}", f"--selection={asked.selection.resolve()}",
            *(f"tests/{one}" for one in new), *asked.pytest_arguments,
        ]  # fmt: skip
        # The working tree's tests must not be importable, or they could stand in for those of the release.
        given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        paths = [one for one in given if one and Path(one).resolve() != REPOSITORY.resolve() / "tests"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
        print(f"Running the tests of {release} against the working tree", flush=True)
        return subprocess.run(command, cwd=folder, env=environment, check=False).returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", action="append", help="a released commit; by default, each one in the selection")
    parser.add_argument("--quick", action="store_true", help="run only the part that CI runs")
    parser.add_argument("--only", action="append", help="run only this file or test, given relative to tests/")
    parser.add_argument("--selection", type=Path, default=SELECTION, help="the list of tests and expected failures")
    parser.add_argument("pytest_arguments", nargs="*")
    asked = parser.parse_args()
    releases = asked.release or Selection.releases(asked.selection)
    seen: set[str] = set()
    if failed := [release for release in releases if not passes(release, asked, seen)]:
        sys.exit(f"tests of {' and '.join(failed)} failed: repair the break, or list a correction in {asked.selection}")


if __name__ == "__main__":
    main()
