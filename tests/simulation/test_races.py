"""Runs each race of `make sim WITH=races` once, and again with each planted bug that it finds."""

import pytest
from simulation import finders
from simulation.features.races import PARTS
from simulation.test_combinations import outcomes


@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_planted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_each_race_passes_and_fails_with_its_planted_bugs(is_planted) -> None:
    recorded = {(one.features[0], plant): one.rule for plant, one in finders.load().items() if one.features[0] in PARTS}
    assert {race for race, _ in recorded} == PARTS.keys()
    rules = recorded if is_planted else {(race, ""): "" for race in PARTS}
    found = zip(rules, outcomes(list(rules)), strict=True)
    assert {run: violation for run, (violation, _) in found if violation.partition(":")[0] != rules[run]} == {}
