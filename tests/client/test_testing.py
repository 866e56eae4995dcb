"""What applications test with: a server of their own."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from magnetar.client import EARLIEST
from magnetar.client.sync import Client, connect
from magnetar.client.testing import ServerFailed, StandaloneServer, standalone

PROGRAM = """
import os, signal
from magnetar.client.testing import standalone
with standalone() as address:
    print(address, flush=True)
    signal.pause()
"""
WAIT_S = 60.0


def wait_until_nobody_listens(address: str) -> None:
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        try:
            socket.create_connection((host, int(port)), WAIT_S).close()
        except ConnectionRefusedError:
            return
        except ConnectionResetError:
            pass  # It is closing.
        time.sleep(0.01)
    raise AssertionError(f"{address} is still served")


def test_it_serves_until_the_block_ends_and_a_directory_of_ones_own_stays(tmp_path: Path) -> None:
    """Also if the thread that entered the block has ended: fixtures are often set up in another one."""
    server = standalone(data_dir=tmp_path / "data", bookies=2)
    addresses: list[str] = []
    entering = threading.Thread(target=lambda: addresses.append(server.__enter__()))
    entering.start()
    entering.join()
    [first] = addresses
    with connect(first) as client, client.producer("orders") as producer:
        producer.send(b"kept")
    server.__exit__(None, None, None)
    wait_until_nobody_listens(first)
    with StandaloneServer(data_dir=tmp_path / "data", bookies=2) as second, connect(second.address) as client:
        with client.stream_consumer("orders", subscription="test", start=EARLIEST) as consumer:
            assert consumer.receive(timeout=WAIT_S).payload == b"kept"
        stop_and_start_again(second, client)


def stop_and_start_again(server: StandaloneServer, client: Client) -> None:
    """It comes back at its address, and clients continue."""
    address = server.address
    with client.producer("orders") as producer:
        producer.send(b"before")
        server.stop()
        wait_until_nobody_listens(address)
        waiting = producer.send_nowait(b"meanwhile")
        server.start()
        assert (server.address, waiting.result(WAIT_S).offset) == (address, 2)


def test_why_it_does_not_start_is_said(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("not a directory")
    with pytest.raises(ServerFailed, match="data"), standalone(data_dir=tmp_path / "data"):
        pass


def test_it_ends_with_the_process_that_started_it() -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        os.kill(process.pid, signal.SIGKILL)
    wait_until_nobody_listens(address)
