"""A pipeline writes flights to each kind of table, and its processes are killed and paused within writes.

A process that was paused has been replaced when it goes on, and finishes its write beside the one of the new process.
"""

import asyncio
import gzip
import json
import os
import random
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from magnetar.client import connect
from magnetar.client.testing import standalone
from testing.pipeline_process import ANNOUNCED, PipelineProcess
from testing.postgres_server import PROGRAMS, postgres_server
from testing.tables import FILES, postgres_table, use_catalogue

FLIGHTS = Path(__file__).parents[1] / "data" / "flights-2013-01.csv.gz"
KILLS = 20
PAUSES = 2
ROWS = 50
"""Published before each kill, and as many within the write."""
WRITE_S = 0.3
TIMEOUT_S = 60.0

PROGRAM = """
from magnetar.pipelines import *
from magnetar.pipelines._runtime import runner

runner.STANDBY_S = 0.2
pipeline = Pipeline("flights-to-{kind}")
pipeline.each("flights-{kind}", to=announced({source}), name="copy")(lambda flight: flight)
"""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


async def publish(server: str, topic: str, rows: list[bytes]) -> None:
    async with connect(server, timeout=TIMEOUT_S) as client, client.producer(topic) as producer:
        await producer.send_many(rows)


def flights() -> list[bytes]:
    with gzip.open(FLIGHTS, "rt") as file:
        names = file.readline().strip().split(",")
        rows = (dict(zip(names, line.strip().split(","), strict=True)) for line in file)
        return [json.dumps({"id": number, **row}).encode() for number, row in enumerate(rows)]


@pytest.mark.long
@pytest.mark.together
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", [*FILES, "postgres"])
def test_each_row_is_there_once_after_kills_within_writes_and_a_second_writer(server, tmp_path, monkeypatch, kind):
    moments, rows = random.Random(kind), iter(flights())
    use_catalogue(tmp_path, monkeypatch)
    published = 0

    def feed(count: int = ROWS) -> None:
        nonlocal published
        published += count
        asyncio.run(publish(server, f"flights-{kind}", [next(rows) for _ in range(count)]))

    with ExitStack() as stack:
        if kind != "postgres":
            table = FILES[kind](tmp_path)
        elif PROGRAMS is None:
            pytest.skip("needs Debian's `postgresql`")
        else:
            table = postgres_table(stack.enter_context(postgres_server()))
        file = tmp_path / "flights.py"
        file.write_text(ANNOUNCED + PROGRAM.format(source=table.source, kind=kind))
        for turn in range(KILLS):
            feed()
            running = PipelineProcess(server, file)
            running.wait_for("writes")
            if turn % (KILLS // PAUSES) == 5:
                os.kill(running.process.pid, signal.SIGSTOP)
                feed()
                second = PipelineProcess(server, file)
                second.wait_for("writes")
                os.kill(running.process.pid, signal.SIGCONT)
                second.wait_for("has written")
                second.kill()
            else:
                feed()
                signal.sigtimedwait([], moments.uniform(0, WRITE_S))
            running.kill()
        feed(1000)
        PipelineProcess(server, file, "--no-wait").finish()
        assert table.ids() == list(range(published))
