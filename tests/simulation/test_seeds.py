"""Runs a few seeds as `make sim` does, and checks that the same seed always gives the same run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

RUN = Path(__file__).resolve().parent / "run.py"


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(RUN), *arguments], capture_output=True, text=True)


def test_a_few_seeds_violate_nothing_and_have_the_same_transcript_twice() -> None:
    result = run("--with", "core", "--seeds", "2", "--first", "4711", "--calls", "250", "--twice")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr
    assert "4 seeds, 0 failed" in result.stdout


def test_one_seed_says_what_it_was() -> None:
    result = run("--seed", "4720", "--with", "shared")
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    assert re.search(r"^seed 4720: no violation\ntranscript [0-9a-f]{16}, [0-9.]+ virtual s", result.stdout, re.M)


def test_a_planted_bug_is_found_and_reported_with_its_seed() -> None:
    plant = "ack before fsync"  # The first few seeds find it, whatever else changes; others take up to hundreds.
    result = run("--seeds", "40", "--first", "1", "--plant", plant)
    assert result.returncode == 1, result.stdout[-2000:] + result.stderr
    found = re.search(r"^seed (\d+): (durability|fence|lost|one end)", result.stdout, re.MULTILINE)
    assert found is not None, result.stdout[-2000:]
    assert f"again: make sim SEED={found[1]} PLANT='{plant}'" in result.stdout


def test_an_unknown_bug_to_plant_is_answered_with_the_known_ones() -> None:
    result = run("--plant", "nonsense")
    assert result.returncode == 2
    assert "--plant must be all or one of: " in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    "workload", ["tier-drills", "compaction-drills", "transaction-drills", "balancing", "availability", "hosts"]
)
def test_seeds_of_the_other_simulations_violate_nothing(workload: str) -> None:
    result = run("--with", workload, "--seeds", "2", "--first", "1")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("features", "seeds"), [("detection-drills", "7"), ("detection", "2")])
def test_failure_detection_passes_each_drill_and_random_accusations(features: str, seeds: str) -> None:
    result = run("--with", features, "--seeds", seeds, "--first", "1")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr
