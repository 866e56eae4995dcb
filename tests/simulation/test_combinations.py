"""Checks how features are drawn, and runs the fixed steps of combined features with and without planted bugs."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from simulation import combinations, finders, planted, planted_combinations

RUNS = (
    "switch,transactions,schedules,tiers,kafka,recreation",
    "failover,schedules,compaction,resharding,ttl,filters",
    "rejoin,schedules,kafka,seeks",
    "rejoin,resting",
    "yielding,kafka",
    "undo,kafka,schedules,idempotency",
    "pulsar,transactions,compaction,filters",
    "rejoin,compaction",
    "transactions,drop-oldest",
    "idempotency,schedules,resharding",
    "restore,schedules,compaction,drop-oldest",
    "controls,switch,resharding",
)

PROGRAM = """
import json, sys
from simulation import finders, run

def outcome(features, plant):
    chosen = run.parser_of_options().parse_args(["--with", features, "--plant", plant, "--calls", "1", "--seed", "1"])
    chosen.simulation, chosen.plants = run.Simulation, run.planted.PLANTS
    chosen.jobs = 1
    outcomes = []
    for found in run.outcomes(range(1, 6 if plant else 2), chosen):
        outcomes.append((found.violation, found.digest))
        if plant and found.violation.startswith(finders.load()[plant].rule):
            return outcomes[-1]
    return next((one for one in outcomes if one[0] and not one[0].startswith("internal error")), outcomes[-1])

print(json.dumps([outcome(*one) for one in json.load(sys.stdin)]))
"""
"""All runs are forked from one process, because importing the servers takes longer than a run."""


def outcomes(runs: list[tuple[str, str]]) -> list[list[str]]:
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).resolve().parent.parent)}
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, input=json.dumps(runs), env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.timeout(600)
def test_combined_features_keep_their_guarantees_and_have_the_same_transcript_twice() -> None:
    *found, again = outcomes([(features, "") for features in (*RUNS, RUNS[0])])
    assert [violation for violation, _ in found] == [""] * len(RUNS)
    assert again == found[0]


@pytest.mark.timeout(600)
def test_the_fixed_steps_find_each_bug_that_shows_where_features_meet() -> None:
    recorded = {plant: finders.load()[plant] for plant in planted_combinations.PLANTS}
    found = outcomes([(",".join(finder.features), plant) for plant, finder in recorded.items()])
    rules = {plant: violation.partition(":")[0] for plant, (violation, _) in zip(recorded, found, strict=True)}
    assert {plant: rule for plant, rule in rules.items() if rule in ("", "crash", "internal error", "spin")} == {}


def test_each_planted_bug_has_features_that_can_run() -> None:
    recorded = {plant: one for plant, one in finders.load().items() if "pipelines" not in one.features}
    assert recorded.keys() == planted.PLANTS.keys()
    assert {combinations.problem_with(one.features) for one in recorded.values()} == {""}


def test_each_planted_bug_has_a_recorded_seed() -> None:
    assert [plant for plant, one in finders.load().items() if not one.seed] == []


def test_no_part_is_hidden_by_another_with_its_name() -> None:
    modules = {sys.modules[kind.__module__] for kind in combinations.FEATURES.values()}
    names = Counter(name for module in modules for name in getattr(module, "PARTS", ()))
    assert [name for name, count in names.items() if count > 1 or name in combinations.FEATURES] == []


def test_seeds_draw_every_supported_pair_and_no_other() -> None:
    runs = [combinations.draw(seed, []) for seed in range(2_000)]
    assert not any(combinations.conflicts(names, combinations.EXCLUDED) for names in runs)
    pairs = len(combinations.supported_pairs())
    assert f"\n{pairs} of {pairs} supported pairs" in combinations.coverage(runs)
    assert [combinations.draw(seed, names) for seed, names in enumerate(runs)] == runs


def test_coverage_counts_the_features_that_others_need() -> None:
    assert "\n3 of " in combinations.coverage([["switch", "tiers"], ["core"]])


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        (["tiers", "compaction"], "a compacted topic is not offloaded"),
        (["cuts", "any"], "a run has one workload"),
        (["repair"], "these features need a workload"),
        (["nonsense"], "there is no feature 'nonsense'"),
    ],
)
def test_features_that_cannot_run_are_refused(names: list[str], problem: str) -> None:
    assert problem in combinations.problem_with(names)
