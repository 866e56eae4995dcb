"""A worker of Kafka Connect in distributed mode, and its REST interface. All calls block."""

import json
import os
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import fetching
import servers

from testing.ports import free_port

PACKAGES = ("org.apache.kafka:connect-runtime:4.3.1", "org.apache.kafka:connect-json:4.3.1")
PATIENCE_S = 300.0
OFFSETS_S = 0.5
"""How often a source stores how far it is."""
COPIES = 1 if os.environ.get("REAL_KAFKA") else 3
"""Of the worker's own topics, as its settings ask by default. The real Kafka has one node."""


class ConnectWorker:
    def __init__(self, port: int, process: subprocess.Popen[bytes]) -> None:
        self._url, self._process = f"http://127.0.0.1:{port}/connectors", process

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def put(self, name: str, kind: str, settings: dict[str, object]) -> None:
        """Starts a connector, or changes it."""
        body = json.dumps({"connector.class": kind, **{key: str(value) for key, value in settings.items()}}).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self._url}/{name}/config", body, headers, method="PUT")
        until(lambda: _is_done(request))

    def delete(self, name: str) -> None:
        until(lambda: _is_done(urllib.request.Request(f"{self._url}/{name}", method="DELETE")))


def _is_done(request: urllib.request.Request) -> bool:
    """Not before the worker has joined its group."""
    try:
        with urllib.request.urlopen(request, timeout=90):
            return True
    except OSError as error:
        if isinstance(error, urllib.error.HTTPError) and error.code == 400:
            raise AssertionError(error.read()) from None
        return False


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.5)


@contextmanager
def connect_worker(
    bootstrap: str, group: str, home: Path, connector: str, converter: str, more: dict[str, str] | None = None
) -> Iterator[ConnectWorker]:
    """It ends with the block; the next one of this group goes on. `connector`: the package of Maven Central."""
    port = free_port()
    home.mkdir()
    settings = {
        "bootstrap.servers": bootstrap,
        "group.id": group,
        "key.converter": converter,
        "value.converter": converter,
        "listeners": f"http://127.0.0.1:{port}",
        "offset.flush.interval.ms": int(OFFSETS_S * 1000),
        "scheduled.rebalance.max.delay.ms": 0,
        **{f"{kind}.storage.topic": f"{group}-{kind}" for kind in ("config", "offset", "status")},
        **{f"{kind}.storage.replication.factor": COPIES for kind in ("config", "offset", "status")},
        **(more or {}),
    }
    (home / "worker.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    program = "org.apache.kafka.connect.cli.ConnectDistributed"
    classes = f"{fetching.jars(connector, *PACKAGES)}/*"
    with servers.process(
        ["java", "-Xmx512m", "-cp", classes, program, str(home / "worker.properties")], home
    ) as running:
        yield ConnectWorker(port, running)
