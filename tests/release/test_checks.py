"""The checks of a release cover every test once."""

import re
import shlex
import subprocess
from collections import Counter
from pathlib import Path

import pytest
from release.checks import CHECKS, INCLUDED
from release.run import environment_of_checks

ROOT = Path(__file__).parents[2]
OTHER_ENVIRONMENTS = ("testing.traced", "POSTGRES=newest", ".venv-other/", ".venv-lowest/")


def arguments(check):
    return shlex.split(check.make or check.name)


def targets():
    """Returns the parts of `test-full`, and the suites that are no part of another."""
    [full] = re.findall(r"(?m)^test-full:.*\n.* -j 1 (.*)", (ROOT / "Makefile").read_text())
    suites = re.findall(r"(?m)^(suite-[a-z-]+):.*##", (ROOT / "tests/suites.mk").read_text())
    return {*full.split(), *suites} - INCLUDED


def test_every_part_of_the_full_test_and_every_suite_has_a_check():
    assert {arguments(check)[0] for check in CHECKS} == targets()
    assert len({check.name for check in CHECKS}) == len(CHECKS)


def collected(make_arguments):
    """Returns the ids of the tests that a call of make would run, except in other environments."""

    def output(command):
        return subprocess.check_output(["sh", "-c", command], env=environment_of_checks(), text=True)

    lines = output(shlex.join(["make", "--dry-run", *make_arguments])).replace("\\\n", " ").splitlines()
    commands = [line for line in lines if " -m pytest" in line and not any(one in line for one in OTHER_ENVIRONMENTS)]
    listed = "".join(output(command.replace(" -m pytest", " -m pytest --collect-only", 1)) for command in commands)
    return re.findall(r"(?m)^tests/\S+::.*", listed)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_test_of_those_targets_is_in_exactly_one_check(monkeypatch):
    monkeypatch.chdir(ROOT)
    calls = {*(tuple(arguments(check)) for check in CHECKS), *((target,) for target in targets() | INCLUDED)}
    tests = {call: collected(call) for call in calls}
    runs = Counter(test for check in CHECKS for test in tests[tuple(arguments(check))])
    assert len(runs) > 10_000
    assert [test for test, count in runs.items() if count > 1] == []
    assert {test for found in tests.values() for test in found} - {*runs} == set()
