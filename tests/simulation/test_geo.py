"""Runs each drill of `make sim WITH=geo-drills` once, and some planted bugs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PLANTS = {
    "frontier expires": ("outlast", "duplicate"),
    "diverged topic sends": ("roll_back", "diverged"),
    "copy starts at latest": ("add_subscription", "skipped"),
    "report under an old id": ("rewind", "skipped"),
    "standby expires a subscription": ("outlast", "expired"),
    "notify before storing": ("redefine", "one primary"),
}
"""The drill that finds each bug in most seeds, and the rule that the bug violates."""

PROGRAM = """
import json, sys
from argparse import Namespace
from simulation import run, geo_scenarios

def violations(plant, seeds, calls):
    kind, plants = run.Simulation, run.planted.PLANTS
    chosen = Namespace(simulation=kind, plants=plants, plant=plant, calls=calls, features=["geo-drills"])
    chosen.seed, chosen.jobs, chosen.twice, chosen.verbose = 0, 1, False, False
    return (outcome.violation for outcome in run.outcomes(seeds, chosen))

drills = [drill.__name__ for drill in geo_scenarios.DRILLS]
plants = json.loads(sys.argv[1])
found = {} if plants else dict(enumerate(violations("", range(1, len(drills) + 1), 50), 1))
for plant, (drill, _) in plants.items():
    seeds = [number * len(drills) + drills.index(drill) for number in range(1, 13)]
    found[plant] = next(filter(None, violations(plant, seeds, 1)), "")
print(json.dumps(found))
"""
"""All seeds are forked from one process, because importing the servers takes longer than a seed."""


def violations(plants):
    """Returns the violation for each planted bug or, without any, for one seed of each drill."""
    command = [sys.executable, "-c", PROGRAM, json.dumps(plants)]
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).resolve().parent.parent)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.timeout(600)
def test_two_simulated_clusters_keep_their_guarantees() -> None:
    assert set(violations({}).values()) == {""}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_planted_bug_is_found() -> None:
    found = violations(PLANTS)
    rules = {plant: violation.partition(":")[0] for plant, violation in found.items()}
    assert rules == {plant: rule for plant, (_, rule) in PLANTS.items()}
