"""The probes and metrics of `magnetar run`, requested over HTTP from real processes."""

import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import duckdb
import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from magnetar.client.sync import connect
from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process

PATIENCE_S = 90.0
FILE = """
import os, time
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import instance, runner

runner.STANDBY_S = instance.REPLACED_S = 0.2
pipeline = Pipeline("watched")

@pipeline.each("clicks", to="counts", errors="dead-letter")
def count(row, state):
    while row["n"] == "hang" and not os.path.exists("released"):
        time.sleep(0.05)
    state["seen"] = state.get("seen", 0) + 1
    return {"seen": state["seen"]}
"""
TO_A_TABLE = """
from magnetar.pipelines import DuckDB, Pipeline

pipeline = Pipeline("watched")
pipeline.each("clicks", to=DuckDB("clicks.duckdb", "clicks"), name="copy")(lambda row: row)
"""
CHECKED_TOO_EARLY = """
async def is_running(client, pipeline):
    return False

runner.is_running = is_running
"""


class Instance:
    def __init__(self, process: ForkedServer) -> None:
        assert process.stderr is not None
        self.process = process
        line = process.stderr.readline()
        assert "metrics: " in line, line
        self.url = line.split()[-1].removesuffix("/metrics")

    def get(self, path: str) -> tuple[int, str]:
        response = httpx.get(self.url + path, trust_env=False, timeout=PATIENCE_S, verify=False)
        return response.status_code, response.text.strip()

    def metric(self, name: str) -> float | None:
        families = text_string_to_metric_families(self.get("/metrics")[1])
        return {one.name: one.value for family in families for one in family.samples}.get(f"magnetar_pipeline_{name}")


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Instance]]:
    (tmp_path / "watched.py").write_text(FILE)
    with ExitStack() as stack:

        def start(server: str, *options: str) -> Instance:
            arguments = ("run", "watched.py", "--server", server, "--http-port", 0, *options)
            process = stack.enter_context(ForkedServer(arguments, cwd=tmp_path, stderr=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return Instance(process)

        yield start


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_a_process_that_cannot_reach_the_cluster_is_live_but_not_ready(start: Callable[..., Instance]) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        instance = start(f"127.0.0.1:{refusing.getsockname()[1]}", "--http-host", "127.0.0.2")
        assert instance.url.startswith("http://127.0.0.2:")
        assert instance.get("/livez") == (200, "ok")
        assert instance.get("/readyz") == (503, "waiting for the cluster")
        assert [instance.metric(name) for name in ("active", "standby", "dead_letters_total")] == [0, 0, 0]
        assert "process_start_time_seconds" in instance.get("/metrics")[1]


@pytest.mark.timeout(300)
def test_a_standby_is_ready_and_takes_over_from_a_stalled_instance_that_is_killed(
    start: Callable[..., Instance], tmp_path: Path
) -> None:
    with standalone() as server, connect(server, timeout=PATIENCE_S) as client, client.producer("clicks") as producer:
        first = start(server)
        until(lambda: first.get("/readyz") == (200, "active"))
        second = start(server)
        until(lambda: second.get("/readyz") == (200, "standby"))
        assert [(one.metric("active"), one.metric("standby")) for one in (first, second)] == [(1, 0), (0, 1)]

        producer.send_many([b'{"n": 1}', b"{}"])
        until(lambda: first.metric("dead_letters_total") == 1)
        producer.send(b'{"n": "hang"}')
        until(lambda: first.metric("busy_seconds") > 3)
        assert first.get("/livez") == (200, "ok")
        assert (second.metric("busy_seconds"), second.metric("lag_messages")) == (0, None)

        first.process.kill()
        (tmp_path / "released").touch()
        until(lambda: second.get("/readyz") == (200, "active"))
        with client.reader("counts", start="earliest", create=True) as reader:
            assert [reader.receive(timeout=PATIENCE_S).payload for _ in range(2)] == [b'{"seen":1}', b'{"seen":2}']
        second.process.send_signal(signal.SIGTERM)
        assert second.process.wait(PATIENCE_S) == 0


@pytest.mark.timeout(300)
def test_an_idle_instance_that_another_one_has_replaced_becomes_the_standby(
    start: Callable[..., Instance], tmp_path: Path
) -> None:
    """Instances that start together may both find that no other instance is running."""
    with standalone() as server:
        first = start(server)
        until(lambda: first.get("/readyz") == (200, "active"))
        (tmp_path / "watched.py").write_text(FILE + CHECKED_TOO_EARLY)
        second = start(server)
        until(lambda: second.get("/readyz") == (200, "active"))
        until(lambda: first.get("/readyz") == (200, "standby"))
        second.process.terminate()
        until(lambda: first.get("/readyz") == (200, "active"))


@pytest.mark.timeout(300)
def test_a_locked_table_is_counted_and_delays_readiness_at_the_start(
    start: Callable[..., Instance], tmp_path: Path
) -> None:
    (tmp_path / "watched.py").write_text(TO_A_TABLE)
    with standalone() as server, connect(server, timeout=PATIENCE_S) as client, client.producer("clicks") as producer:
        with duckdb.connect(tmp_path / "clicks.duckdb"):
            instance = start(server)
            until(lambda: instance.metric("unavailable_targets") == 1)
            assert instance.get("/readyz")[0] == 503
        until(lambda: instance.get("/readyz") == (200, "active"))
        producer.send(b'{"n": 1}')
        until(lambda: (instance.metric("results_total"), instance.metric("unavailable_targets")) == (1, 0))
