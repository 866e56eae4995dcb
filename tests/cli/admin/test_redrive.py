"""What `magnetar topics redrive` prints."""

import json
import subprocess
import sys

import pytest

from magnetar.cli.admin.redrive import show
from magnetar.cli.framework.command import Output
from magnetar.client import DeadLetter, Redriven, RedriveTarget
from magnetar.client.sync import connect
from testing.forked_standalone import standalone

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


@pytest.mark.process
def test_the_options_select_dead_letters() -> None:
    def redrive(*options: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "magnetar", "topics", "redrive", DEAD, "--server", address, *options]
        return subprocess.run(command, capture_output=True, text=True)

    with standalone() as address, connect(address) as client:
        with client.queue_consumer("jobs", subscription="q", dead_letter=DeadLetter()) as queue:
            with client.producer("jobs") as producer:
                producer.send_many([b"1", b"2", b"3"])
            for reason in ("KeyError", "ValueError", "KeyError"):
                queue.dead_letter(queue.receive(20), reason).result()
        by_reason = redrive("--reason", "Value", "--rate", "20/s", "--output", "json")
        assert json.loads(by_reason.stdout)["messages"] == 1
        first, last = (str(one.message.id) for one in client.admin.subscriptions.peek(DEAD, "redrive"))
        assert json.loads(redrive("--id", last, "--output", "json").stdout)["messages"] == 1
        refused = redrive("--id", first, "--id", last)
        assert refused.returncode != 0
        assert "no waiting dead letter has this id" in refused.stderr
        assert client.admin.subscriptions.describe(DEAD, "redrive").backlog_messages == 1
