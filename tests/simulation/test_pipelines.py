"""A few simulated pipelines, as `make sim WITH=pipelines` runs them, and a planted bug."""

import os
import subprocess
import sys
from pathlib import Path

PLANT = "functions see rows that are read again"
"""Half of the seeds find it, whatever else changes. For others it takes up to dozens."""

PROGRAM = f"""
from argparse import Namespace
from simulation import pipelines, run

def violations(plant, seeds):
    kind, plants = pipelines.PipelineSimulation, pipelines.planted_pipelines.PLANTS
    chosen = Namespace(simulation=kind, plants=plants, plant=plant, seed=0, calls=4, jobs=1, twice=0, verbose=0)
    chosen.features = []
    return (outcome.violation for outcome in run.outcomes(seeds, chosen))

print([*violations("", range(1, 3))])
print(next(filter(None, violations({PLANT!r}, range(1, 21)))))
print(next(filter(None, violations("join that trusts a caught-up consumer", range(1, 21)))))
"""
"""All in one process: it takes longer to import what is simulated than to run a seed."""


def test_each_row_counts_once_in_simulated_pipelines_and_a_planted_bug_is_found() -> None:
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).resolve().parent.parent)}
    result = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    healthy, planted, join = result.stdout.splitlines()
    assert healthy == "['', '']"
    assert planted.startswith("state: ")
    assert join.startswith("join: ")
