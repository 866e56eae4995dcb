"""Brokers move their open ledgers under faults, and the checks of messages still hold."""

import re

import pytest
from simulation.test_rebuild import run

pytestmark = pytest.mark.process


@pytest.mark.parametrize("features", ["transactions,resharding,defaults", "cuts,moves"])
def test_ledgers_move_for_each_reason_and_nothing_is_lost(features):
    result = run("--with", f"ensembles,{features}", "--seed", "3")
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr
    moves = re.findall(r" (?:saturated|slow|cordoned|following)=\d+/(\d+)", result.stdout)
    assert [int(total) > 0 for total in moves] == [True] * 4


def test_endless_moves_are_found():
    result = run("--with", "shared,ensembles", "--seeds", "5", "--plant", "move to a bookie that does not respond")
    assert result.returncode == 1, result.stdout[-2000:] + result.stderr
    assert "although no other bookie can be reached" in result.stdout, result.stdout[-2000:]


@pytest.mark.parametrize(
    ("plant", "violation"),
    [
        ("slow bookies are avoided at the cost of a host", "one host holds an ack quorum"),
        pytest.param("one of two hosts confirms alone", "confirmed on one host", marks=pytest.mark.long),
    ],
)
def test_an_ack_quorum_on_one_host_is_found(plant, violation):
    result = run("--with", "hosts", "--seed", "1", "--calls", "1", "--plant", plant)
    assert (result.returncode, violation in result.stdout) == (1, True), result.stdout[-2000:] + result.stderr
