"""Brokers merge segments all the time, and the checks of messages still hold."""

import pytest
from simulation.test_rebuild import run

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "features",
    [
        "transactions,seeks,ttl,rebuild",
        pytest.param("tiers,transactions,resharding", marks=pytest.mark.long),
        pytest.param("core,moves,repair", marks=pytest.mark.long),
        pytest.param("geo,kafka,schedules", marks=pytest.mark.long),
        pytest.param("pulsar,quotas,idempotency", marks=pytest.mark.long),
    ],
)
def test_merging_changes_no_message(features):
    result = run("--with", f"merging,{features}", "--seeds", "2")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr
