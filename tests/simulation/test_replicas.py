"""Policies are raised and lowered under faults, and the checks of messages and copies still hold."""

import pytest
from simulation.test_rebuild import run

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "features",
    [
        "merging,rebuild,undo,single-copies",
        "core,striping",
        pytest.param("strict-replicas,transactions,schedules,kafka", marks=pytest.mark.long),
    ],
)
def test_segments_get_the_copies_of_their_policy(features):
    result = run("--with", f"replicas,{features}", "--seeds", "2")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr


def test_an_unfinished_target_that_counts_as_a_copy_is_found():
    result = run("--with", "shared,replicas", "--seeds", "40", "--plant", "an unfinished target counts as a copy")
    assert result.returncode == 1, result.stdout[-2000:] + result.stderr
    assert "copies: an unfinished copy is listed" in result.stdout, result.stdout[-2000:]
