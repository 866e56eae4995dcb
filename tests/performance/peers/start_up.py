"""Measures the time from starting a standalone server on an empty directory until it confirms a message.

Both servers have one bookie and fsync. Pulsar runs without its functions worker and stream storage, and Magnetar
without its console and gateway.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import pulsar
import servers

from testing.ports import free_port

RETRY_S = 0.05


@contextmanager
def magnetar(folder: Path) -> Iterator[str]:
    port = free_port()
    options = ["--port=0", "--http-port=0", f"--pulsar-port={port}", "--no-console", "--no-gateway"]
    with servers.process([sys.executable, "-m", "magnetar", "standalone", *options], folder):
        servers.wait_for_port(port)
        yield f"pulsar://127.0.0.1:{port}"


def publish_first_message(url: str) -> None:
    """Pulsar opens its port before it can serve. Each attempt is short, so that the client's backoff adds little."""
    deadline = time.monotonic() + servers.START_S
    logger = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
    while True:
        try:
            with closing(pulsar.Client(url, operation_timeout_seconds=2, logger=logger)) as client:
                client.create_producer("first").send(b"first")
                return
        except pulsar.PulsarException as error:
            if time.monotonic() > deadline:
                raise servers.NotStarted(f"no message was confirmed within {servers.START_S:g} s: {error}") from None
            time.sleep(RETRY_S)


def measure(folder: Path, rounds: int) -> list[list[float]]:
    """Returns the reciprocals of Magnetar's times, and those of Pulsar's."""
    rates: list[list[float]] = [[], []]
    for number in range(rounds):
        for side, server in enumerate((magnetar, partial(servers.pulsar, fsync=True, nodes=1))):
            home = folder / f"start-{side}-{number}"
            home.mkdir()
            began = time.perf_counter()
            with server(home) as url:
                publish_first_message(url)
                rates[side].append(1 / (time.perf_counter() - began))
    return rates
