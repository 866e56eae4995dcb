"""A pipeline counts flights in windows of time while its processes are killed at random moments.

make cluster-test ONLY='tests/cluster/test_windows.py -k year'      # 336,776 flights, 100 kills
"""

import asyncio
import json
import random
import signal
import subprocess
import sys

import pytest

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.client.testing import standalone
from testing.flights import DAYS, days, files, messages, year

KILLS, KILLS_IN_YEAR = 50, 100
WORKS_S = 1.0
"""A process works at most so long. It handles the rows of a turn in half of it."""
TIMEOUT_S = 60.0
END_S = 1200.0
"""For what is left when the last process was killed."""

PROGRAM = f'''
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import runner, sources

runner.STANDBY_S = 0.2
sources.GROUP_ROWS_MAX = 100
begun = []
pipeline = Pipeline("flights-and-weather")
pipeline.stream("flights", time="time_hour", late="1 day")
pipeline.table("weather")
pipeline.sql("""{DAYS.format(start="window_start")}""", every="1 day", to="days")

@pipeline.each("flights", to="numbered")
def numbered(flight, state):
    if not begun:
        begun.append(print("begins", flush=True))
    state["flights"] = state.get("flights", 0) + 1
    return {{"number": state["flights"]}}
'''

END = b'{"time_hour": "2014-02-10 00:00:00"}'
"""Closes all windows of its shard before."""


async def send(server, topic, payloads, keys):
    async with connect(server, timeout=TIMEOUT_S) as client, client.producer(topic) as producer:
        await producer.send_many(payloads, keys)


async def read(server, topic):
    async with (
        connect(server, timeout=TIMEOUT_S) as client,
        client.reader(topic, start=EARLIEST, stop=LATEST) as reader,
    ):
        return [json.loads(message.payload) async for message in reader]


async def split(server, topic):
    async with connect(server, timeout=TIMEOUT_S) as client:
        await client.admin.topics.split(topic)


@pytest.mark.long
@pytest.mark.together
@pytest.mark.timeout(1200)
def test_each_flight_counts_once_in_its_day_after_kills_at_random_moments(tmp_path):
    with files() as connection:
        check(tmp_path, connection, KILLS)


@pytest.mark.long
@pytest.mark.together
@pytest.mark.timeout(3600)
def test_each_flight_of_a_year_counts_once_in_its_day_after_kills_at_random_moments(tmp_path):
    with files(source=year()) as connection:
        check(tmp_path, connection, KILLS_IN_YEAR)


def check(tmp_path, connection, kills):
    """The results are those of plain SQL over the files."""
    moments = random.Random(1)
    (tmp_path / "flights.py").write_text(PROGRAM)
    with standalone() as server, (tmp_path / "log").open("wb") as log:
        command = [sys.executable, "-m", "magnetar", "run", str(tmp_path / "flights.py"), "--server", server]
        asyncio.run(send(server, "weather", *messages(connection, "weather")))
        payloads, keys = messages(connection, "flights")
        for turn in range(kills):
            part = slice(turn * len(keys) // kills, (turn + 1) * len(keys) // kills)
            asyncio.run(send(server, "flights", payloads[part], keys[part]))
            with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as process:
                assert process.stdout.readline() == b"begins\n"
                signal.sigtimedwait([], moments.uniform(0, WORKS_S))
                process.kill()
            if turn in (kills // 3, kills // 2):
                asyncio.run(split(server, "flights"))
        asyncio.run(send(server, "flights", [END] * 100, [str(number) for number in range(100)]))
        ended = subprocess.run(
            [*command, "--no-wait"], stdout=subprocess.DEVNULL, stderr=log, timeout=END_S, check=False
        )
        assert ended.returncode == 0, (tmp_path / "log").read_text()[-2000:]
        assert asyncio.run(read(server, "days")) == days(connection)
        numbers = [row["number"] for row in asyncio.run(read(server, "numbered"))]
        assert sorted(numbers) == list(range(1, len(keys) + 101))
