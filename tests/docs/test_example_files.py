"""The programs in `docs/examples/` run and print what their docstrings show."""

import ast
import json
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from docs.manual import ROOT

from testing.forked_server import ForkedServer

pytestmark = pytest.mark.process

EXAMPLES = ROOT / "docs/examples"
OUTPUTS = {
    path.name: textwrap.dedent(ast.get_docstring(ast.parse(path.read_text())).partition("Output:\n")[2])
    for path in sorted(EXAMPLES.glob("*.py"))
}
MAGNETAR = Path(sys.executable).with_name("magnetar")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("examples")
    arguments = ["standalone", "--port", "0", "--http-port", "0", "--kafka-port", "0", "--output", "json"]
    with ForkedServer(arguments, cwd=folder, stdout=subprocess.PIPE) as server:
        ready = json.loads(server.stdout.readline())
        environment = {**os.environ, "MAGNETAR_SERVER": ready["server"], "KAFKA_SERVER": ready["kafka"]}

        def run_one(*command, text=""):
            ran = subprocess.run(command, env=environment, cwd=folder, input=text, capture_output=True, text=True)
            assert ran.returncode == 0, ran.stdout + ran.stderr
            return ran.stdout

        yield run_one
        server.send_signal(signal.SIGINT)


@pytest.mark.parametrize("name", [name for name, output in OUTPUTS.items() if output])
def test_a_program_prints_what_its_docstring_shows(run, name):
    assert run(sys.executable, EXAMPLES / name) == f"{OUTPUTS[name]}\n"


def test_the_pipeline_counts_the_views_of_a_closed_window(run):
    rows = [{"page": "/shop", "visited_at": f"2025-05-01T12:{time}Z"} for time in ("00:10", "00:50", "05:00")]
    run(MAGNETAR, "produce", "visits", text="".join(f"{json.dumps(row)}\n" for row in rows))
    run(MAGNETAR, "run", EXAMPLES / "windowed_pipeline.py", "--no-wait")
    expected = {"window_start": "2025-05-01T12:00:00Z", "page": "/shop", "views": 2}
    assert json.loads(run(MAGNETAR, "read", "views")) == expected


def test_the_fixture_starts_a_cluster(run):
    assert "1 passed" in run(sys.executable, "-m", "pytest", "-c", os.devnull, "-p", "no:cacheprovider", EXAMPLES)


def test_every_example_is_run_and_listed():
    assert {name for name, output in OUTPUTS.items() if not output} == {
        "windowed_pipeline.py",
        "test_with_a_cluster.py",
    }
    page = (ROOT / "docs/start/examples.md").read_text()
    assert [name for name in OUTPUTS if f"(../examples/{name})" not in page] == []
