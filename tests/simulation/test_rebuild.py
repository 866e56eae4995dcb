"""The metadata store is wiped at random moments, and the checks of messages still hold."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process


def run(*arguments):
    command = [sys.executable, str(Path(__file__).with_name("run.py")), "--first", "1", *arguments]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.parametrize(
    "features",
    [
        "transactions,schedules,resharding,tiers",
        pytest.param("compaction,kafka,seeks,idempotency", marks=pytest.mark.long),
        pytest.param("core,cuts,moves,repair", marks=pytest.mark.long),
    ],
)
def test_a_rebuild_loses_nothing(features):
    result = run("--with", f"rebuild,{features}", "--seeds", "2")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr


def test_a_removed_barrier_is_found():
    result = run("--with", "rebuild,transactions", "--seeds", "20", "--plant", "no barrier")
    assert result.returncode == 1, result.stdout[-2000:] + result.stderr
    assert re.search(r"(?m)^seed \d+: (lost|identity|repeated|aborted)", result.stdout), result.stdout[-2000:]
