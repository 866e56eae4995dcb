"""What `magnetar topics redrive` prints."""

from __future__ import annotations

import json

import pytest

from magnetar.cli.admin.redrive import show
from magnetar.cli.framework.command import Output
from magnetar.client import Redriven, RedriveTarget

DEAD = "public/default/jobs.q.dead"
TARGETS = (RedriveTarget("public/default/jobs", "q", 1200), RedriveTarget("public/default/other", None, 1))


def test_each_target_has_a_row(capsys: pytest.CaptureFixture[str]) -> None:
    show(Redriven(DEAD, 1201, TARGETS), True, Output.table)
    assert [line.split() for line in capsys.readouterr().out.splitlines()] == [
        ["topic", "subscription", "would", "get"],
        ["public/default/jobs", "q", "1,200"],
        ["public/default/other", "(all)", "1"],
    ]
    show(Redriven(DEAD, 0, ()), False, Output.table)
    assert "has no dead letters" in capsys.readouterr().err


def test_programs_get_numbers(capsys: pytest.CaptureFixture[str]) -> None:
    show(Redriven(DEAD, 1, TARGETS[1:]), False, Output.json)
    assert json.loads(capsys.readouterr().out) == {
        "topic": DEAD,
        "messages": 1,
        "targets": [{"topic": "public/default/other", "subscription": None, "messages": 1}],
        "dry_run": False,
    }
