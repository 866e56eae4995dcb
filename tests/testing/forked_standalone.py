"""A version of `magnetar.client.testing.standalone` for this project's tests that starts with 80% less CPU time."""

import json
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testing.forked_server import ForkedServer

STOP_S = 30.0


@contextmanager
def standalone() -> Iterator[str]:
    """Yields the address, for `connect`."""
    with standalone_addresses() as addresses:
        yield addresses["server"]


@contextmanager
def standalone_addresses(*options: object) -> Iterator[dict[str, str]]:
    """Yields the addresses that the command prints with these further options."""
    with tempfile.TemporaryDirectory(prefix="magnetar-") as folder, Path(folder, "log").open("w+") as log:
        command = ("standalone", "--data-dir", f"{folder}/data", "--port", 0, "--http-port", 0, "--output", "json")
        with ForkedServer((*command, *options), stdout=subprocess.PIPE, stderr=log, text=True) as server:
            assert server.stdout is not None
            try:
                ready = server.stdout.readline()
                assert ready, f"the server did not start: {Path(log.name).read_text()}"
                yield json.loads(ready)
                server.terminate()
                server.wait(STOP_S)
            finally:
                server.kill()
