"""A result that a table rejects becomes one dead letter, and the other results are written."""

import asyncio
import json
from contextlib import suppress

import duckdb
import pytest

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._runtime import instance
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines.sinks import SinkRejected
from testing.forked_standalone import standalone

PATIENCE_S = 60.0
ROWS = [{"n": 1}, {"n": 1000}, {"n": 2}, {"n": 50}, {"n": 3}, {"n": 60}]
"""1000 does not fit the column, and 50 and 60 violate its constraint."""


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


class KilledAfterEachWrite(DuckDB):
    def write(self, *arguments):
        super().write(*arguments)
        raise Killed


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.mark.parametrize("kind", [DuckDB, KilledAfterEachWrite])
async def test_rejected_results_stop_the_run_until_the_step_allows_dead_letters(server, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(instance, "IDLE_S", 0.05)
    name, file = kind.__name__, str(tmp_path / "x.duckdb")
    with duckdb.connect(file) as database:
        database.execute("CREATE TABLE x (n TINYINT CHECK (n < 10))")

    async def run(errors):
        pipeline = Pipeline(name)
        pipeline.each(name, to=kind(file, "x"), name="copy", errors=errors)(lambda row: row)
        await PipelineRun(client, pipeline, wait=False).run()

    async with connect(server) as client, asyncio.timeout(PATIENCE_S):
        async with client.producer(name) as producer:
            await producer.send_many([json.dumps(row).encode() for row in ROWS])
        with pytest.raises(SinkRejected, match=r'column n .* 1000; change the table, set errors="dead-letter"'):
            await run("stop")
        while True:
            with suppress(Killed):
                await run("dead-letter")
                break
        async with client.reader(f"{name}.{name}.dead", start=EARLIEST, stop=LATEST) as reader:
            letters = [(json.loads(one.payload)["n"], one.properties) async for one in reader]
    with duckdb.connect(file) as database:
        assert database.sql("FROM x").fetchall() == [(1,), (2,), (3,)]
    assert [n for n, _ in letters] == [1000, 50, 60]
    assert letters[0][1]["dead-letter.reason"].startswith(f"column n of {letters[0][1]['dead-letter.sink']} has type")
    assert "CHECK constraint" in letters[1][1]["dead-letter.reason"]


async def test_a_result_of_a_window_that_does_not_fit_the_table_is_a_dead_letter(server, tmp_path, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.05)
    file, pipeline = str(tmp_path / "x.duckdb"), Pipeline("means")
    with duckdb.connect(file) as database:
        database.execute("CREATE TABLE x (mean DECIMAL(9, 1))")
    pipeline.stream("prices", time="seen")
    pipeline.sql("SELECT avg(price) AS mean FROM prices", every="1 hour", to=DuckDB(file, "x"))
    rows = [{"seen": f"2025-01-01T0{hour}:00:00Z", "price": price} for hour, price in ((0, 2.25), (1, 2.5), (9, 1.0))]
    async with connect(server) as client, asyncio.timeout(PATIENCE_S):
        async with client.producer("prices") as producer:
            await producer.send_many([json.dumps(row).encode() for row in rows])
        await PipelineRun(client, pipeline, wait=False).run()
        async with client.reader("prices.means.dead", start=EARLIEST, stop=LATEST) as reader:
            assert [json.loads(one.payload)["mean"] async for one in reader] == [2.25]
    with duckdb.connect(file) as database:
        assert database.sql("SELECT max(mean) FROM x").fetchall() == [(2.5,)]
