"""Every server logs the unhandled errors of asyncio, and the warnings of other libraries."""

import json
import os
import subprocess
import sys

import pytest

from testing.ports import free_port

# The thread reports its faults when the test has seen that the server is ready.
PROGRAM = """
import asyncio, logging, os, signal, sys, threading, warnings
from magnetar.cli.main import main

class Poller:
    def read(self):
        raise BlockingIOError
    read.__code__ = read.__code__.replace(co_name="grpc._cython.cygrpc.PollerCompletionQueue._handle_events")

async def fail_in_callbacks():
    asyncio.get_running_loop().call_soon(Poller().read)
    asyncio.get_running_loop().call_soon(lambda: 1 / 0)

def report():
    sys.stdin.readline()
    asyncio.run(fail_in_callbacks())
    logging.getLogger("a.library").info("all is well")
    logging.getLogger("a.library").warning("%d%% are used", 90)
    warnings.warn("for developers", DeprecationWarning)
    warnings.warn("for operators", RuntimeWarning)
    os.kill(os.getpid(), signal.SIGTERM)

threading.Thread(target=report, daemon=True).start()
main()
"""


def log_of(folder, *arguments):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAGNETAR_")}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", PROGRAM, *arguments, "--output", "json"]
    with subprocess.Popen(command, cwd=folder, env=environment, text=True, **pipes) as server:
        try:
            assert server.stdout.readline(), server.stderr.read()
            return server.communicate("\n", timeout=60)[1]
        finally:
            server.kill()


@pytest.mark.process
@pytest.mark.parametrize(
    "command",
    [
        "standalone --port 0 --http-port 0",
        "metadata --set data_dir=. --set listen=127.0.0.1:0 --set http_listen=127.0.0.1:0",
    ],
)
def test_a_server_writes_them_as_json_lines(command, tmp_path):
    lines = map(json.loads, log_of(tmp_path, *command.split()).splitlines())
    unhandled, logged, warned = (line for line in lines if "logger" in line)
    assert (unhandled["logger"], unhandled["level"]) == ("asyncio", "error")
    assert unhandled["exception"][0]["exc_type"] == "ZeroDivisionError"
    assert (logged["logger"], logged["level"], logged["event"]) == ("a.library", "warning", "90% are used")
    assert "RuntimeWarning: for operators" in warned["event"]


@pytest.mark.process
@pytest.mark.parametrize("command", ["gateway", "console"])
def test_a_server_without_the_json_log_writes_them_as_text(command, tmp_path):
    log = log_of(tmp_path, command, "--port", "0", "--server", f"127.0.0.1:{free_port()}")
    assert all(part in log for part in ("ZeroDivisionError", "a.library: 90% are used", "for operators")), log
    assert not any(part in log for part in ("BlockingIOError", "all is well", "for developers")), log
