"""A server frees the annotations of its functions, unless it runs inside another program."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

PROGRAM = """
import sys
from magnetar.cli.verbs import run_command_line
from magnetar.roles import broker

def own(number: int) -> None: ...

broker.run_broker = lambda *_: print(bool(own.__annotations__), bool(broker.kafka_server.__annotate__))
sys.exit(run_command_line(["broker", "--set", "id=one"]))
"""


@pytest.mark.parametrize(("arguments", "are_kept"), [(["broker"], "False False"), ([], "True True")])
def test_only_a_process_that_was_started_as_a_server_frees_annotations(arguments, are_kept):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM, *arguments], text=True)
    assert printed.strip() == are_kept
