"""What the `policy` commands take and print."""

import json
from dataclasses import fields
from datetime import timedelta

import pytest

from magnetar.cli.admin.policies import show
from magnetar.cli.framework.command import Output
from magnetar.client import PolicyDescription
from magnetar.client._admin.policies import PolicyValues
from magnetar.runtime.policies import POLICIES

SOURCES = dict.fromkeys(POLICIES, "default") | {"auto": "cluster", "max_shards": "topic", "retention": "topic"}
POLICY = PolicyDescription("by-use", 1, 64, 16_000_000, SOURCES, retention=timedelta(hours=36))


def test_every_value_of_a_policy_can_be_set_by_call_and_command() -> None:
    described = {field.name for field in fields(PolicyDescription)} - {"sources", "below_policy"}
    assert described == set(POLICIES) == set(PolicyValues.__annotations__)


def test_each_value_is_shown_with_its_source(capsys: pytest.CaptureFixture[str]) -> None:
    show(POLICY, True, Output.table)
    shown = capsys.readouterr()
    assert shown.err == "after this change:\n"
    assert [line.split() for line in shown.out.splitlines()][:7] == [
        ["policy", "value", "from"],
        ["auto", "by-use", "cluster"],
        ["min-shards", "1", "default"],
        ["max-shards", "64", "topic"],
        ["split-above", "16.0", "MB/s", "default"],
        ["retention", "36h", "topic"],
        ["retention-bytes", "no", "limit", "default"],
    ]


def test_programs_get_the_fields_and_their_sources(capsys: pytest.CaptureFixture[str]) -> None:
    show(POLICY, False, Output.json)
    printed = json.loads(capsys.readouterr().out)
    assert (printed["split_above"], printed["sources"]["max_shards"], printed["dry_run"]) == (
        16_000_000,
        "topic",
        False,
    )
    assert printed["retention"] == 36 * 3600
