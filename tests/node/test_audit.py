"""What the audit log says of refusals that come in great number."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.node.audit import OF_PRINCIPAL_MAX, REPEATED_S, AuditLog
from magnetar.node.authorization import Caller, Resource, Rule
from testing.clock import Clock

Lines = Callable[[], list[dict[str, Any]]]


@pytest.fixture
def clock() -> Clock[float]:
    return Clock(0.0, 0.0)


@pytest.fixture
def audit(tmp_path: Path, clock: Clock[float]) -> AuditLog:
    return AuditLog(CollectorRegistry(), tmp_path / "audit.log", clock)


@pytest.fixture
def lines(tmp_path: Path) -> Lines:
    return lambda: [json.loads(line) for line in (tmp_path / "audit.log").read_text().splitlines()]


def refuse(audit: AuditLog, principal: str, topic: str) -> None:
    audit.refused(Caller(principal), "no right", Rule.CONSUME, Resource(topic), observed=False)


def test_a_refusal_that_repeats_is_written_once_a_minute_with_its_number(
    audit: AuditLog, clock: Clock[float], lines: Lines
) -> None:
    for _ in range(4):
        refuse(audit, "token:ann", "a/b/c")
    clock.now += REPEATED_S
    audit.write_repeated()
    first, repeated = lines()
    assert first["needs"] == Rule.CONSUME.value  # For who reads in the mode `observe` which grants are missing.
    assert repeated == first | {"time": repeated["time"], "times": 3}


def test_a_caller_with_many_different_refusals_hides_none_of_others(
    audit: AuditLog, clock: Clock[float], lines: Lines
) -> None:
    """A stranger can vary what he sends, and would else fill the log and keep it from showing anything more."""
    for _ in range(2):
        for number in range(2 * OF_PRINCIPAL_MAX):
            refuse(audit, "anonymous", f"a/b/{number}")
        refuse(audit, "token:ann", "a/b/c")
        written = [line["principal"] for line in lines()]
        assert written == ["anonymous"] * OF_PRINCIPAL_MAX + ["token:ann"]
        clock.now += REPEATED_S
        audit.write_repeated()
        (audit._file or Path()).write_text("")
