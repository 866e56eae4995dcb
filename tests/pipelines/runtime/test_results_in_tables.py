"""Pipelines that write to databases and lakes: each result is there once, whatever ends an instance or a write."""

import asyncio
import json
import subprocess
import sys
import threading
from contextlib import suppress
from datetime import datetime

import duckdb
import pytest

from magnetar.client import InvalidArgument, RetriableError, connect
from magnetar.pipelines import DuckDB, Parquet, Pipeline, testing
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime import instance as instances
from magnetar.pipelines._runtime import runner, sink_writer, sources
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import describe_pipeline
from magnetar.pipelines.sinks import SinkRejected, SinkUnavailable
from testing.forked_standalone import standalone

PATIENCE_S = 60.0


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server):
    async with connect(server, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(instances, "IDLE_S", 0.1)
    monkeypatch.setattr(sink_writer, "RETRY_S", 0.01)


def copying(name, sink, **options):
    pipeline = Pipeline(name)
    pipeline.each(f"{name}-in", to=sink, name="copy", **options)(lambda row: row)
    return pipeline


async def feed(client, topic, rows):
    async with client.producer(topic) as producer:
        await producer.send_many([json.dumps(row).encode() for row in rows])


async def finish(client, pipeline, **options):
    async with asyncio.timeout(PATIENCE_S):
        await PipelineRun(client, pipeline, wait=False, **options).run()


def read(file, query):
    with duckdb.connect(str(file)) as database:
        return database.sql(query).fetchall()


class Faulty:
    """A sink whose writes fail in turn: killed before, killed after, and a second instance that is faster."""

    def __init__(self, sink):
        self.__dict__ |= {"sink": sink, "writes": 0}

    def __getattr__(self, name):
        return getattr(self.sink, name)

    def write(self, *arguments):
        self.__dict__["writes"] += 1
        fault = self.writes % 4
        if fault == 1:
            raise Killed
        self.sink.write(*arguments)
        if fault == 2:
            raise Killed
        if fault == 3:
            self.sink.write(*arguments)


@pytest.mark.parametrize("kind", ["duckdb", "parquet"])
async def test_each_result_is_written_once_wherever_instances_are_killed(client, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    sinks = {"duckdb": DuckDB(tmp_path / "x.duckdb", "numbers"), "parquet": Parquet(tmp_path / "lake")}
    pipeline = copying(f"kills-{kind}", Faulty(sinks[kind]))
    for first in range(0, 300, 100):
        await feed(client, f"kills-{kind}-in", [{"n": n} for n in range(first, first + 100)])
        for _ in range(10):
            with suppress(Killed):
                await finish(client, pipeline)
                break
    source = "numbers" if kind == "duckdb" else f"'{tmp_path}/lake/*.parquet'"
    file = tmp_path / "x.duckdb" if kind == "duckdb" else ":memory:"
    assert read(file, f"SELECT n FROM {source} ORDER BY n") == [(n,) for n in range(300)]


async def test_a_target_that_is_away_is_waited_for_with_one_line(client, tmp_path):
    """Another program has the file open."""
    file, lines = tmp_path / "x.duckdb", asyncio.Queue()
    holding = f"import duckdb, sys; c = duckdb.connect({str(file)!r}); print(flush=True); sys.stdin.read()"
    await feed(client, "away-in", [{"n": n} for n in range(10)])
    command = [sys.executable, "-c", holding]
    with await asyncio.to_thread(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        running = asyncio.create_task(finish(client, copying("away", DuckDB(file, "x")), report=lines.put_nowait))
        async with asyncio.timeout(PATIENCE_S):
            line = await lines.get()
        assert line.startswith(f"waiting for duckdb:{file}/x: ")
        assert "\n" not in line
        listed = await describe_pipeline(client, "away")
        assert (listed.state, listed.lag_messages) == ("running", 10)
        assert [reason.partition(": ")[0] for reason in listed.waiting_for] == [f"duckdb:{file}/x"]
        other.stdin.close()
        other.wait()
    await running
    assert read(file, "SELECT count(*), sum(n) FROM x") == [(10, 45)]
    assert not [line for line in iter_nowait(lines) if "waiting" in line]


async def test_a_target_that_goes_away_while_the_pipeline_runs_is_listed_until_it_is_back(client, tmp_path):
    is_back = threading.Event()

    class Away(Faulty):
        def write(self, *arguments):
            if not is_back.is_set():
                raise SinkUnavailable("it is away")
            self.sink.write(*arguments)

    async def listed(condition):
        while not condition(found := await describe_pipeline(client, "goes")):  # noqa: ASYNC110  # It has no event.
            await asyncio.sleep(0.05)
        return found

    await feed(client, "goes-in", [{"n": 1}])
    lines = asyncio.Queue()
    instance = PipelineRun(client, copying("goes", Away(DuckDB(tmp_path / "x.duckdb", "x"))), report=lines.put_nowait)
    running = asyncio.create_task(instance.run())
    async with asyncio.timeout(PATIENCE_S):
        await lines.get()
        away = await listed(lambda found: any("duckdb:" in reason for reason in found.waiting_for))
        assert away.pending_results == 1
        is_back.set()
        await listed(lambda found: not found.waiting_for and not found.pending_results)
        instance.stop()
        await running


def iter_nowait(queue):
    while not queue.empty():
        yield queue.get_nowait()


async def test_a_value_that_does_not_fit_names_its_column_before_anything_is_written(client, tmp_path):
    file = tmp_path / "x.duckdb"
    await feed(client, "fits-in", [{"n": 1, "of": "a"}, {"n": "two"}, {"n": 3}])
    with pytest.raises(StepFailed, match=r"column n of duckdb:.*/x has type BIGINT, and this value .* fit: 'two'"):
        await finish(client, copying("fits", DuckDB(file, "x")))
    assert read(file, "FROM x") == [(1, "a")]
    await finish(client, copying("fits", DuckDB(file, "x"), errors="dead-letter"))
    assert read(file, "FROM x") == [(1, "a"), (3, None)]


async def test_a_table_that_refuses_rows_ends_the_run_until_it_is_changed_or_they_are_dropped(client, tmp_path):
    file = tmp_path / "x.duckdb"
    with duckdb.connect(str(file)) as database:
        database.execute("CREATE TABLE x (n BIGINT CHECK (n < 10))")
    pipeline = copying("refused", DuckDB(file, "x"))
    await feed(client, "refused-in", [{"n": 100}])
    for _ in range(2):
        with pytest.raises(SinkRejected, match=r"duckdb:.*/x: Constraint Error.*--drop 'duckdb:.*/x'"):
            await finish(client, pipeline)
    moved = copying("refused", DuckDB(file, "y"))
    with pytest.raises(InvalidArgument, match=r"1 results are pending for duckdb:.*/x, but no step writes there"):
        await finish(client, moved)
    await finish(client, pipeline, drop=[f"duckdb:{file}/x"])
    await feed(client, "refused-in", [{"n": 1}])
    await finish(client, pipeline)
    assert read(file, "FROM x") == [(1,)]


async def test_results_are_dropped_at_the_first_start_alone(client, tmp_path, monkeypatch):
    """After an outage the same run starts again. What waits then are new results."""
    monkeypatch.setattr(runner, "RETRY_S", 0.01)
    monkeypatch.setattr(runner, "STANDBY_S", 0.05)
    sink, outages = DuckDB(tmp_path / "x.duckdb", "x"), iter([RetriableError("an outage")])

    def write(*arguments):
        for outage in outages:
            raise outage
        DuckDB.write(sink, *arguments)

    sink.write = write
    await feed(client, "outage-in", [{"n": 1}, {"n": 2}])
    await finish(client, copying("outage", sink), drop=[sink.name])
    assert read(tmp_path / "x.duckdb", "FROM x") == [(1,), (2,)]


async def test_a_table_goes_on_under_another_name_and_after_it_was_emptied(client, tmp_path):
    first, second, lines = tmp_path / "a.duckdb", tmp_path / "b.duckdb", []
    await feed(client, "moved-in", [{"n": 1}, {"n": 2}])
    await finish(client, copying("moved", DuckDB(first, "x")))
    first.rename(second)
    await feed(client, "moved-in", [{"n": 3}])
    await finish(client, copying("moved", DuckDB(second, "x")))
    assert read(second, "FROM x") == [(1,), (2,), (3,)]
    second.unlink()
    await feed(client, "moved-in", [{"n": 4}])
    await finish(client, copying("moved", DuckDB(second, "x")), report=lines.append)
    assert read(second, "FROM x") == [(4,)]
    assert [
        line for line in lines if line.startswith(f"duckdb:{second}/x has no results 1 to 3: they were dropped, or")
    ]


async def test_a_table_that_is_dropped_while_the_pipeline_runs_gets_the_next_results(client, tmp_path):
    file, lines, written = tmp_path / "x.duckdb", asyncio.Queue(), threading.Event()
    sink = DuckDB(file, "x")

    def write(*arguments):
        DuckDB.write(sink, *arguments)
        written.set()

    sink.write = write
    instance = PipelineRun(client, copying("dropped", sink), report=lines.put_nowait)
    running = asyncio.create_task(instance.run())
    async with asyncio.timeout(PATIENCE_S):
        while "is running and reads" not in await lines.get():
            pass
        await feed(client, "dropped-in", [{"n": 1}])
        await asyncio.to_thread(written.wait, PATIENCE_S)
        file.unlink()
        await feed(client, "dropped-in", [{"n": 3}])
        assert (await lines.get()).startswith(f"duckdb:{file}/x has no results 1 to 1: they were dropped, or the")
        instance.stop()
        await running
    assert read(file, "FROM x") == [(3,)]


def test_tests_of_a_pipeline_write_no_table(tmp_path):
    pipeline = copying("tried", DuckDB(tmp_path / "x.duckdb", "x"))
    assert testing.run(pipeline, {"tried-in": [{"n": 1}]}) == {f"duckdb:{tmp_path}/x.duckdb/x": [{"n": 1}]}
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(StepFailed, match=r"column n .* has type BIGINT"):
        testing.run(pipeline, {"tried-in": [{"n": 1}, {"n": "two"}]})


async def test_results_of_queries_have_the_types_of_the_query(client, tmp_path):
    file, pipeline = tmp_path / "x.duckdb", Pipeline("queried")
    query = "SELECT n, n / 2 AS half, n > 1 AS large, {'n': n} AS nested, TIMESTAMP '2013-01-01' AS day FROM queried"
    pipeline.stream("queried-in", name="queried")
    pipeline.sql(query, to=DuckDB(file, "x", key="n"))
    await feed(client, "queried-in", [{"n": 1}, {"n": 2}])
    await finish(client, pipeline)
    day = datetime(2013, 1, 1)
    assert read(file, "FROM x ORDER BY n") == [(1, 0.5, False, {"n": 1}, day), (2, 1.0, True, {"n": 2}, day)]
    assert [kind for _, kind, *_ in read(file, "DESCRIBE x")] == [
        "BIGINT",
        "DOUBLE",
        "BOOLEAN",
        "STRUCT(n BIGINT)",
        "TIMESTAMP",
    ]


class Away:
    """A sink that does not answer until it is let back."""

    def __init__(self, sink):
        self.sink, self.is_back = sink, False

    def __getattr__(self, name):
        return getattr(self.sink, name)

    def write(self, *arguments):
        if not self.is_back:
            raise SinkUnavailable("it is away")
        self.sink.write(*arguments)


async def test_no_more_rows_are_taken_while_much_waits_and_a_stop_leaves_it_to_the_next_start(
    client, tmp_path, monkeypatch
):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 10)
    monkeypatch.setattr(sink_writer, "PENDING_BYTES_MAX", 1000)
    full, write = asyncio.Event(), Publishing._write

    async def waiting(self, *arguments, **options):
        full.set()
        await write(self, *arguments, **options)

    monkeypatch.setattr(Publishing, "_write", waiting)
    sink, lines = Away(DuckDB(tmp_path / "x.duckdb", "x")), asyncio.Queue()
    await feed(client, "much-in", [{"n": n} for n in range(100)])
    instance = PipelineRun(client, copying("much", sink), report=lines.put_nowait)
    running = asyncio.create_task(instance.run())
    async with asyncio.timeout(PATIENCE_S):
        while await lines.get() != "waiting for it is away":
            pass
        await full.wait()
        taken = instance.rows
        assert instance.statistics.pending_results == taken < 50
        instance.stop()
        await running
    assert (
        await lines.get()
        == f"{taken} pending results will be written after the next start: duckdb:{tmp_path}/x.duckdb/x"
    )
    sink.is_back = True
    await finish(client, copying("much", sink))
    assert read(tmp_path / "x.duckdb", "SELECT count(*), sum(n) FROM x") == [(100, 4950)]
