"""`make release-check`, in a repository whose suites are shell commands."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import release_check

MAKEFILE = "include tests/suites.mk\ntest-full:\n\tmake -j 1 sim\nsim:\n\techo $(SEEDS)$(SEED) >>build/runs\n"
SUITES = """suite-broken: ## A
\ttest -e build/repaired
suite-skipping: ## B
\t@test -e build/repaired || echo 3 skipped in 0.1s
"""
COMMIT = "git add . && git -c user.name=test -c user.email=test@localhost commit -qm change"


def test_the_checks_include_the_cluster_tests_and_the_suites(monkeypatch):
    monkeypatch.chdir(Path(__file__).parents[2])
    expected = {"test-all", "cluster-test", "suite-planted", "suite-full-size", *release_check.OPTIONS}
    assert expected <= {*release_check.targets()}


@pytest.mark.process
def test_a_run_continues_with_what_has_not_passed_at_this_commit(tmp_path):
    def check(before, *options):
        subprocess.run(before, shell=True, cwd=tmp_path, check=True)
        command, environment = [sys.executable, release_check.__file__, *options], os.environ | {"SEED": "7"}
        ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        return ran.returncode, re.findall(r"(?m)^\S+ +(passed|failed|not run)", ran.stdout)

    (tmp_path / "tests").mkdir()
    for name, text in {"Makefile": MAKEFILE, "tests/suites.mk": SUITES, ".gitignore": "build"}.items():
        (tmp_path / name).write_text(text)
    assert check(f"git init -q && {COMMIT}") == (1, ["passed", "failed", "not run"])
    assert check("touch build/repaired") == (0, ["passed"] * 3)
    assert (tmp_path / "build/runs").read_text() == "500\n"
    assert check("touch fix")[0] == 1
    assert check(COMMIT, "--only", "sim") == (1, ["passed", "not run", "not run"])
    assert check("true", "--since", "HEAD~", "--dry-run") == (0, ["passed"] * 3)


@pytest.mark.process
def test_a_run_keeps_the_results_of_another_that_ends_meanwhile(tmp_path):
    command = f"{sys.executable} {release_check.__file__}"
    (tmp_path / "tests").mkdir()
    suites = f"suite-outer: ## A\n\t-{command} --only sim\n"
    for name, text in {"Makefile": MAKEFILE, "tests/suites.mk": suites, ".gitignore": "build"}.items():
        (tmp_path / name).write_text(text)
    subprocess.run(f"git init -q && {COMMIT}", shell=True, cwd=tmp_path, check=True)
    ran = subprocess.run(f"{command} --only suite-outer", shell=True, cwd=tmp_path, capture_output=True, text=True)
    assert "2 of 2 checks have passed" in ran.stdout
