"""`make release-check`, in a repository whose checks are shell commands."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

MAKEFILE = """shared-tools:
\ttest ! -e build/offline
sim:
\techo $(SEEDS)$(SEED) >>build/runs
broken:
\ttest -e build/repaired
skipping:
\t@test -e build/repaired || echo 3 skipped in 0.1s
left right:
\ttouch build/$@; until test -e build/left -a -e build/right; do sleep 0.05; done
editing:
\techo >>Makefile
endless:
\techo $$$$ >build/pid; exec sleep 100
"""
THREE = [("sim", 7, 2.0, "sim SEEDS=500"), ("broken", 1, 2.0), ("skipping", 100, 2.0)]
COMMIT = "git add . && git -c user.name=test -c user.email=test@localhost commit -qm change"


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("SEED", "7")
    for name, text in {"Makefile": MAKEFILE, "tests/suites.mk": "", ".gitignore": "build"}.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    shell(f"mkdir build && git init -q && {COMMIT}")


def shell(command):
    subprocess.run(command, shell=True, check=True)


def command(checks, *options):
    program = f"import sys; from release.run import Check, main; sys.exit(main([Check(*one) for one in {checks}]))"
    return [sys.executable, "-c", program, *options]


def run(checks, *options):
    return subprocess.run(command(checks, *options), capture_output=True, text=True, timeout=60)


def states(checks, *options):
    ran = run(checks, *options)
    return ran.returncode, re.findall(r"(?m)^\S+ +(passed|failed|not run)", ran.stdout)


def test_a_run_continues_with_what_has_not_passed_at_this_commit():
    assert states(THREE) == (1, ["passed", "failed", "not run"])
    shell("touch build/repaired")
    assert states(THREE) == (0, ["passed"] * 3)
    assert Path("build/runs").read_text() == "500\n"
    shell("touch fix")
    assert "the checkout has changes" in run(THREE).stderr
    shell(COMMIT)
    assert states(THREE, "--only", "sim") == (1, ["passed", "not run", "not run"])
    assert states(THREE, "--since", "HEAD~", "--dry-run") == (0, ["passed"] * 3)


def test_a_fresh_clone_continues_a_run_that_had_too_little_time(tmp_path_factory, monkeypatch):
    results = "--results", str(tmp_path_factory.mktemp("results"))
    shell("touch build/repaired")
    assert "It has no time for skipping." in run(THREE, *results, "--within", "60", "--dry-run").stdout
    assert states(THREE, *results, "--within", "60") == (1, ["passed", "passed", "not run"])
    shell("git clone -q . build/clone && mkdir build/clone/build && touch build/clone/build/repaired")
    monkeypatch.chdir("build/clone")
    ran = run(THREE, *results)
    assert (ran.returncode, os.listdir("build")) == (0, ["repaired"])
    assert ran.stdout.endswith("3 of 3 checks have passed.\n")
    assert max(map(len, ran.stdout.splitlines())) <= 72


def test_a_dry_run_expects_the_measured_time_of_a_check_that_has_passed():
    def planned():
        output = run(THREE, "--dry-run").stdout
        return re.findall(r"(?m)^(?:sim|broken) +\d+ +(\d+) +(\w+)", output), re.findall(r"take (\d+) min", output)

    assert planned() == ([("7", "estimated"), ("1", "estimated")], ["112"])
    assert os.listdir("build") == []
    run(THREE)
    shell(f"touch fix && {COMMIT}")
    assert planned() == ([("0", "measured"), ("1", "estimated")], ["105"])


def test_checks_that_need_few_cores_run_at_the_same_time():
    assert states([("left", 1, 0.5), ("right", 1, 0.5)]) == (0, ["passed"] * 2)


def test_nothing_runs_if_the_shared_tools_cannot_be_installed():
    shell("touch build/offline")
    assert states(THREE) == (1, ["not run"] * 3)


def test_a_result_does_not_count_if_the_checkout_has_changed_meanwhile():
    assert states([("editing", 1, 1.0)]) == (1, ["not run"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_stops_the_running_checks(number):
    os.mkfifo("build/pid")
    with subprocess.Popen(command([("endless", 1, 1.0)]), stdout=subprocess.PIPE, text=True) as running:
        pid = int(Path("build/pid").read_text())
        running.send_signal(number)
        assert "0 of 1 checks have passed" in running.communicate(timeout=60)[0]
    assert running.returncode == 130
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
