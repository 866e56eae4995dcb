"""The report of the commands that compare two copies."""

import json

import pytest
import typer

from magnetar.cli.framework.command import Output
from magnetar.cli.framework.differences import LISTED_MAX, Difference, Report, Severity


def test_the_most_serious_difference_decides_the_result_and_is_listed_first(capsys):
    report = Report()
    for severity, exit_code in (("lag", 3), ("unknown", 1), ("divergence", 10)):
        report.add(*[Difference(Severity(severity), "messages", "orders", "differs")] * (LISTED_MAX + 1))
        with pytest.raises(typer.Exit) as ended:
            report.finish(Output.json)
        found = json.loads(capsys.readouterr().out)
        assert (ended.value.exit_code, found["result"]) == (exit_code, severity)
        assert (found["differences"][0]["severity"], found["counts"][severity]) == (severity, LISTED_MAX + 1)
    assert len(found["differences"]) == 3 * LISTED_MAX


def test_notices_do_not_fail_and_a_remedy_is_printed_once(capsys):
    report = Report()
    report.compared["topic"] += 2
    report.add(*(Difference(Severity.NOTICE, "setting", name, "differs", "change it") for name in ("a", "\x1b[2J")))
    report.finish(Output.table)
    text = capsys.readouterr().out
    assert text.endswith("\n\n[1] change it\nThe copies match (checked 2 topics)\n")
    assert "\x1b" not in text
