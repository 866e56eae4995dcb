"""What the audit log says of repeated refusals and unusual requests, and how it handles a failing disk."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from magnetar.node.audit import OF_PRINCIPAL_MAX, REPEATED_S, AuditLog
from magnetar.node.authorization import Caller, Resource, Rule
from magnetar.v1 import archive_pb2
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


def test_a_repeated_failure_is_counted_and_no_other_is_dropped(audit: AuditLog, lines: Lines) -> None:
    for number in [0, 0, *range(OF_PRINCIPAL_MAX + 1)]:
        audit.administered(Caller(), {"number": number}, "timed out")
    assert [line["request"]["number"] for line in lines()] == list(range(OF_PRINCIPAL_MAX + 1))


def test_a_large_request_keeps_its_target(audit: AuditLog, lines: Lines) -> None:
    audit.administered(Caller(), {"ranges": [1] * 2_000, "topic": "a/b/c"})
    assert lines()[0]["request"] == {"topic": "a/b/c", "characters": 6_030}


def test_credentials_in_a_location_are_left_out(audit: AuditLog, lines: Lines) -> None:
    source = {"url": "s3://key:se/cr?et@bucket/a", "endpoint": "https://127.0.0.1?sig=secret"}
    audit.administered(Caller(), archive_pb2.RestoreTopicRequest(source=source))
    assert lines()[0]["request"]["source"] == {"url": "s3://...bucket/a", "endpoint": "https://127.0.0.1..."}


async def test_an_entry_survives_a_full_disk(audit: AuditLog, tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    file.unlink()
    file.mkdir()
    with capture_logs() as logged:
        audit.administered(Caller(), {"topic": "a/b/c"})
    file.rmdir()
    file.write_text('{"time": "20')
    await audit.flush()
    _, line = file.read_text().splitlines()
    assert json.loads(line)["request"] == logged[-1]["request"] == {"topic": "a/b/c"}


def test_the_first_entry_after_a_restart_does_not_continue_a_torn_line(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    file.write_text('{"time": "20')
    for number in range(2):
        AuditLog(CollectorRegistry(), file).administered(Caller(), {"number": number})
    assert [json.loads(line)["request"]["number"] for line in file.read_text().splitlines()[1:]] == [0, 1]


def test_the_log_continues_after_each_kind_of_rotation(audit: AuditLog, lines: Lines, tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    for number, rotate in enumerate((file.unlink, lambda: file.rename(tmp_path / "old"), lambda: file.write_text(""))):
        rotate()
        audit.administered(Caller(), {"number": number})
        assert [line["request"] for line in lines()] == [{"number": number}]


def test_a_shutdown_loses_no_count(audit: AuditLog, lines: Lines) -> None:
    for _ in range(4):
        refuse(audit, "token:ann", "a/b/c")
    audit.close()
    assert [line.get("times") for line in lines()] == [None, 3]
