"""Compares Celery's tasks per second on a standalone server with those on Redis with `appendfsync always`.

Each broker first receives all tasks from one sender, and one worker then runs them with `acks_late`. It needs Debian's
`redis-server` and the package `redis`.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from celery_transport.world import World

from testing.ports import free_ports


@contextmanager
def running(folder, *command):
    with (
        (folder / "server.log").open("w") as log,
        subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, cwd=folder) as process,
    ):
        try:
            yield
        finally:
            process.terminate()


def measure(broker, folder, tasks, concurrency):
    """Returns the tasks per second of the sender and of the worker."""
    port, _ = free_ports(2)
    commands = {
        "redis": [
            "redis-server",
            "--bind",
            "127.0.0.1",
            "--port",
            port,
            "--appendonly",
            "yes",
            "--appendfsync",
            "always",
            "--save",
            "",
        ],
        "magnetar": [
            sys.executable,
            "-m",
            "magnetar",
            "standalone",
            "--data-dir",
            "data",
            "--port",
            0,
            "--http-port",
            0,
            "--gateway-port",
            port,
            "--no-console",
        ],
    }
    with running(folder, *commands[broker]), World(folder, f"{broker}://127.0.0.1:{port}") as world:
        with world.app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=120, interval_start=0.5, interval_step=0)
        world.send("work", "first")
        began_s = time.monotonic()
        for number in range(tasks):
            world.send("work", str(number))
        sent = tasks / (time.monotonic() - began_s)
        world.start("one", "prefork", "-c", str(concurrency), "--without-mingle", "--without-gossip")
        deadline_s = time.monotonic() + 300
        while len(done := world.records("done")) <= tasks:
            assert time.monotonic() < deadline_s, "the worker has not finished"
            time.sleep(1)
        return sent, tasks / (done[-1].time_s - done[0].time_s)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--concurrency", type=int, default=4)
    parser.add_argument("--data-dir", default=".")
    arguments = parser.parse_args()
    rates = {}
    print(f"{'tasks/s':10}{'send':>8}{'run':>8}{'both':>8}")
    for broker in "redis", "magnetar":
        with tempfile.TemporaryDirectory(dir=arguments.data_dir) as folder:
            sent, ran = measure(broker, Path(folder).resolve(), arguments.tasks, arguments.concurrency)
        rates[broker] = sent, ran, 1 / (1 / sent + 1 / ran)
        print(f"{broker:10}" + "".join(f"{rate:8.0f}" for rate in rates[broker]), flush=True)
    print(f"{'ratio':10}" + "".join(f"{own / other:8.2f}" for other, own in zip(*rates.values(), strict=True)))


if __name__ == "__main__":
    main()
