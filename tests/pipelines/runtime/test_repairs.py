"""One step is rebuilt if its table is gone or on request, and the other steps repeat nothing."""

import asyncio
import json
import shutil
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import count

import duckdb
import pytest
from cli.conftest import Magnetar

from magnetar.client import EARLIEST, LATEST, DeadLetter, InvalidArgument, connect, sync
from magnetar.pipelines import Delta, DuckDB, Iceberg, Parquet, Pipeline, read_table
from magnetar.pipelines._runtime import instance, runner
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import PipelineLog
from magnetar.pipelines._tools.admin import delete_pipeline, describe_pipeline, reset_pipeline
from magnetar.pipelines._tools.preview import preview_pipeline
from magnetar.pipelines.sinks import SinkRejected
from testing.forked_standalone import standalone

pytestmark = pytest.mark.slow

PATIENCE_S = 120.0
TOTALS = "SELECT shop, sum(price) AS spent FROM orders GROUP BY ALL"

_numbers = count()


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


class Table:
    """A sink's table, as another program sees it."""

    def __init__(self, kind, folder, name):
        self.kind, self.path, self.name = kind, folder / name, name

    def sink(self, key=None):
        match self.kind:
            case "duckdb":
                return DuckDB(self.path, "t", key)
            case "parquet":
                return Parquet(self.path)
        sink = Delta(str(self.path), key) if self.kind == "delta" else Iceberg(f"shop.{self.name}", key)
        sink.pause_s = 0.0
        return sink

    def _opened(self):
        from deltalake import DeltaTable
        from pyiceberg.catalog import load_catalog

        return DeltaTable(self.path) if self.kind == "delta" else load_catalog().load_table(f"shop.{self.name}")

    def _sql(self, statement):
        with duckdb.connect(self.path) as database:
            return database.execute(statement).fetchall()

    def rows(self):
        if self.kind in ("duckdb", "parquet"):
            found = (
                self._sql("FROM t") if self.kind == "duckdb" else duckdb.sql(f"FROM '{self.path}/*.parquet'").fetchall()
            )
            return sorted(found)
        table = (
            self._opened().to_pyarrow_table(engine="datafusion")
            if self.kind == "delta"
            else self._opened().scan().to_arrow()
        )
        return sorted(tuple(row.values()) for row in table.to_pylist())

    def drop(self):
        if self.kind == "duckdb":
            self._sql("DROP TABLE t")
        elif self.kind == "iceberg":
            self._opened().catalog.drop_table(f"shop.{self.name}")
        else:
            shutil.rmtree(self.path)

    def empty(self):
        self._sql("TRUNCATE t") if self.kind == "duckdb" else self._opened().delete()


class Shop:
    def __init__(self, client, folder):
        self.client, self.folder, self.name, self.reports = client, folder, f"repairs{next(_numbers)}", []
        self._ids = count()

    def table(self, kind="duckdb", name="results"):
        return Table(kind, self.folder, name)

    async def order(self, *orders):
        """Publishes each order one minute after the one before."""
        rows = [
            {"id": (id := next(self._ids)), "shop": shop, "price": price, "at": f"2025-01-01T00:{id:02}:30Z"}
            for shop, price in orders
        ]
        async with self.client.producer(self.name) as producer:
            await producer.send_many([json.dumps(row).encode() for row in rows])

    def pipeline(self, query=None, sink=None, columns=None, **options):
        pipeline = Pipeline(self.name)
        pipeline.stream(self.name, name="orders", time="at", columns=columns)
        if query:
            pipeline.sql(query, to=sink, name="step", **options)
        return pipeline

    async def run(self, pipeline, **options):
        self.reports.clear()
        await PipelineRun(self.client, pipeline, wait=False, report=self.reports.append, **options).run()

    async def expire(self):
        await self.client.admin.topics.policy(self.name, retention=0)
        await self.client.admin.topics.split(self.name)

        async def is_whole():
            shards = (await self.client.admin.topics.describe(self.name)).shards
            return any(one.start_offset == 0 < one.end_offset for one in shards)

        async with asyncio.timeout(PATIENCE_S):
            while await is_whole():  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    def said(self, words):
        return sum(words in line for line in self.reports)


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def shop(server, monkeypatch, tmp_path):
    monkeypatch.setattr(instance, "IDLE_S", 0.05)
    monkeypatch.setattr(runner, "STANDBY_S", 0.02)
    async with connect(server, timeout=PATIENCE_S) as client:
        shop = Shop(client, tmp_path)
        await shop.order(("a", 3), ("b", 7), ("a", 1))
        await client.admin.topics.policy(shop.name, retention=3600)
        yield shop


@pytest.fixture(params=["duckdb", "delta", pytest.param("iceberg", marks=pytest.mark.long)])
def table(request, shop, monkeypatch, tmp_path):
    if request.param == "iceberg":
        from pyiceberg.catalog import load_catalog

        options = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": f"file://{tmp_path}"}
        monkeypatch.setattr("pyiceberg.catalog.load_catalog", lambda: load_catalog("default", **options))
    return shop.table(request.param)


async def test_a_running_pipeline_fills_a_dropped_table_and_an_emptied_one(shop, table):
    async def until(condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                assert not running.done(), running.exception()
                await asyncio.sleep(0.05)

    await shop.run(pipeline := shop.pipeline(TOTALS, table.sink()))
    run = PipelineRun(shop.client, pipeline, report=shop.reports.append)
    running = asyncio.create_task(run.run())
    await until(lambda: shop.said("is running") == 2)
    table.drop()
    await shop.order(("c", 5))
    await until(lambda: shop.said("is running") == 3 and not run.statistics.pending_results)
    assert (table.rows(), shop.said("step is rebuilt: its table is missing")) == ([("a", 4), ("b", 7), ("c", 5)], 1)
    table.empty()
    await shop.order(("c", 1))
    await until(lambda: shop.said("is running") == 4 and not run.statistics.pending_results)
    run.stop()
    await running
    assert table.rows() == [("a", 4), ("b", 7), ("c", 6)]


async def test_a_restored_table_stops_the_run_until_it_is_emptied(shop):
    table = shop.table()
    await shop.run(pipeline := shop.pipeline(f"{TOTALS} HAVING sum(price) < 9", table.sink()))
    backup = table.path.read_bytes()
    await shop.order(("b", 5), ("c", 2))
    await shop.run(pipeline)
    table.path.write_bytes(backup)
    for options in ({}, {"rebuild": ["step"]}):
        with pytest.raises(SinkRejected, match="restored or replaced: empty the table"):
            await shop.run(pipeline, **options)
    table.empty()
    await shop.run(pipeline)
    assert table.rows() == [("a", 4), ("c", 2)]


async def test_a_table_that_deletions_have_emptied_is_not_rebuilt(shop):
    table = shop.table()
    await shop.run(pipeline := shop.pipeline(f"{TOTALS} HAVING sum(price) < 9", table.sink()))
    await shop.order(("a", 9), ("b", 9))
    await shop.run(pipeline)
    await shop.order(("c", 2))
    await shop.run(pipeline)
    assert (table.rows(), shop.said("is rebuilt")) == ([("c", 2)], 0)


async def test_the_emptied_table_of_a_function_stops_the_run(shop):
    table, pipeline = shop.table(), Pipeline(shop.name)
    pipeline.each(shop.name, to=table.sink("id"), name="step")(lambda row: {"id": row["id"]})
    await shop.run(pipeline)
    table.empty()
    with pytest.raises(InvalidArgument, match="missing or empty: write all results with --rebuild step"):
        await shop.run(pipeline)
    await shop.run(pipeline, rebuild=["step"])
    assert table.rows() == [(0,), (1,), (2,)]


@pytest.mark.parametrize("start", [EARLIEST, "2020-01-01"])
async def test_a_reset_does_not_append_the_rows_of_a_table_again(shop, start):
    table = shop.table()
    await shop.run(pipeline := shop.pipeline("SELECT id FROM orders", table.sink()))
    await reset_pipeline(shop.client, shop.name, start)
    with pytest.raises(InvalidArgument, match="would have its rows twice"):
        await shop.run(pipeline)
    table.empty()
    await shop.run(pipeline)
    await reset_pipeline(shop.client, shop.name, LATEST)
    await shop.run(pipeline)
    assert table.rows() == [(0,), (1,), (2,)]


async def test_new_totals_of_a_topic_whose_beginning_is_gone_need_a_start(shop, server):
    await shop.run(shop.pipeline("SELECT id FROM orders", f"{shop.name}-copy"))
    await shop.expire()
    await delete_pipeline(shop.client, shop.name)
    await shop.order(("c", 2))
    table = shop.table()
    with pytest.raises(InvalidArgument, match=r"were deleted.*--from earliest"):
        await shop.run(shop.pipeline(TOTALS, table.sink()))
    await shop.run(shop.pipeline(TOTALS, table.sink()), start=EARLIEST)
    await shop.run(shop.pipeline(TOTALS, table.sink()))
    assert table.rows() == [("c", 2)]
    asked = await asyncio.to_thread(Magnetar(server).run, "sql", f'SELECT count(*) FROM "{shop.name}"')
    assert f"only since {datetime.now(UTC):%Y-}" in asked.err


async def test_an_ad_hoc_query_of_a_table_whose_beginning_is_gone_needs_a_start(shop, server):
    def read(**options):
        with sync.connect(server) as client:
            return read_table(shop.name, by_key=True, client=client, **options)["id"].to_pylist()

    await shop.run(shop.pipeline("SELECT id FROM orders", f"{shop.name}-copy"))
    await shop.expire()
    async with shop.client.producer(shop.name) as producer:
        await producer.send(b'{"id": 7}', key="7")
    with pytest.raises(InvalidArgument, match=r'were deleted.*start="earliest"'):
        await asyncio.to_thread(read)
    with pytest.warns(UserWarning, match="only since"):
        assert await asyncio.to_thread(read, start="earliest") == [7]


@pytest.mark.parametrize(("value", "mean"), [("price", Decimal("3.666666666667")), ("price::DOUBLE", 11 / 3)])
async def test_a_sum_of_decimals_can_be_edited_into_an_average(shop, table, value, mean):
    for total in ("sum(price)", f"avg({value})"):
        query = f"SELECT 1 AS id, {total} AS price FROM orders"
        await shop.run(shop.pipeline(query, table.sink("id"), {"price": "DECIMAL(9,2)"}))
    assert table.rows() == [(1, mean)]


async def test_another_key_needs_only_a_dropped_table(shop):
    def pipeline(columns):
        found = shop.pipeline(f"SELECT {columns}, count(*) AS n FROM orders GROUP BY ALL", totals.sink())
        found.sql("SELECT id FROM orders", to=archive.sink())
        return found

    totals, archive = shop.table(), shop.table(name="archive")
    await shop.run(pipeline("shop"))
    with pytest.raises(InvalidArgument, match="drop the table, which the next start then rebuilds"):
        await shop.run(pipeline("shop, price"))
    totals.drop()
    plan, _ = await preview_pipeline(shop.client, pipeline("shop, price"))
    assert [str(one.action) for one in plan.steps.values()] == ["is rebuilt", "continues"]
    await shop.run(pipeline("shop, price"))
    assert (totals.rows(), archive.rows()) == ([("a", 1, 1), ("a", 3, 1), ("b", 7, 1)], [(0,), (1,), (2,)])


@pytest.mark.long
@pytest.mark.parametrize("key", ["id", None])
async def test_a_rebuild_is_completed_once_wherever_the_process_is_killed(shop, monkeypatch, key):
    async def killing(log):
        await commit(log)
        if next(commits) == last:
            raise Killed

    table, commit = shop.table(), PipelineLog.commit
    await shop.run(pipeline := shop.pipeline("SELECT id FROM orders", table.sink(key)))
    for last in range(1, 4):
        table.drop()
        commits, options = count(1), {} if key else {"rebuild": ["step"]}
        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(PipelineLog, "commit", killing)
            await shop.run(pipeline, **options)
        try:
            await shop.run(pipeline, **options)
        except InvalidArgument as error:
            assert "still has rows" in str(error)  # noqa: PT017
        assert table.rows() == [(0,), (1,), (2,)], last


def with_points(shop, table, rate, track_values=True):
    def points(price: int) -> int:
        return price * rate

    found = shop.pipeline()
    found.function(points, track_values=track_values)
    found.sql(TOTALS.replace("(price)", "(points(price))"), to=table.sink(), name="step")
    return found


@pytest.mark.long
async def test_without_its_input_a_dropped_table_stops_the_pipeline_and_a_constant_does_not(shop):
    pipeline = partial(with_points, shop, table := shop.table())
    await shop.run(pipeline(1))
    await shop.expire()
    await shop.run(pipeline(2))
    assert shop.said("uses a constant or helper that has changed, which applies only to new rows") == 1
    table.drop()
    with pytest.raises(InvalidArgument, match=r"its table is missing.*were deleted.*--no-rebuild step"):
        await shop.run(pipeline(2))
    await shop.run(pipeline(2), no_rebuild=["step"])
    assert shop.said("its table is missing or empty, and gets only the step's new results") == 1
    await shop.order(("c", 1))
    await shop.run(pipeline(2))
    assert table.rows() == [("c", 2)]


@pytest.mark.parametrize("kind", ["duckdb", "parquet"])
async def test_appended_results_are_rebuilt_on_request_into_a_table_without_rows(shop, kind):
    table = shop.table(kind)
    await shop.run(shop.pipeline("SELECT price FROM orders", table.sink()))
    await shop.run(edited := shop.pipeline("SELECT 2 * price AS price FROM orders", table.sink()))
    assert shop.said("drop its table and pass --rebuild step") == 1
    with pytest.raises(InvalidArgument, match="still has rows"):
        await shop.run(edited, rebuild=["step"])
    with pytest.raises(InvalidArgument, match="use one of step"):
        await shop.run(edited, rebuild=["stpe"])
    table.drop()
    await shop.run(edited)
    assert shop.said("has no results 1 to 3") == 1
    await shop.order(("c", 5))
    await shop.run(edited, rebuild=["step"])
    assert (table.rows(), shop.said("has no results")) == ([(2,), (6,), (10,), (14,)], 0)


async def test_a_topic_never_gets_appended_results_twice(shop):
    await shop.run(pipeline := shop.pipeline("FROM orders", f"{shop.name}-copy"))
    with pytest.raises(InvalidArgument, match="each result twice"):
        await shop.run(pipeline, rebuild=["step"])


@pytest.mark.parametrize("key", ["minute", None])
async def test_closed_windows_are_rebuilt_and_open_ones_continue(shop, key):
    def pipeline(factor):
        query = f"SELECT minute(window_start) AS minute, {factor} * sum(price) AS spent FROM orders GROUP BY ALL"
        return shop.pipeline(query, table.sink(key), every="2 minutes")

    table = shop.table()
    await shop.client.admin.topics.split(shop.name)
    await shop.order(("a", 2), ("a", 4))
    await shop.run(pipeline(1), close_windows=True)
    await shop.order(("late", 100), ("a", 5))
    await shop.run(pipeline(1))
    assert table.rows() == [(0, 10), (2, 3), (4, 4)]
    table.drop()
    await shop.run(pipeline(10), rebuild=[] if key else ["step"])
    assert table.rows() == [(0, 100), (2, 30), (4, 1040)]  # The row was late only because its window was forced.
    await shop.order(("a", 1))
    await shop.run(pipeline(10), close_windows=True)
    assert table.rows()[3:] == [(6, 60)]


async def test_a_rebuild_reports_the_late_rows_that_a_larger_lateness_then_includes(shop):
    async def rebuild(late):
        table.drop()
        pipeline = Pipeline(shop.name)
        pipeline.stream(shop.name, name="orders", time="at", late=late)
        pipeline.sql(query, to=table.sink(), name="step", every="1 minute")
        await shop.run(pipeline, rebuild=["step"])
        return shop.said("lack 1 stored rows"), table.rows()

    table, query = shop.table(), "SELECT minute(window_start) AS minute, count(*) AS n FROM orders GROUP BY ALL"
    async with shop.client.producer(shop.name) as producer:
        await producer.send(b'{"at": "2025-01-01T00:00:00Z"}')
    await shop.run(shop.pipeline(query, table.sink(), every="1 minute"), close_windows=True)
    assert await rebuild("10 seconds") == (1, [(0, 1), (1, 1), (2, 1)])
    assert await rebuild("1 hour") == (0, [(0, 2), (1, 1), (2, 1)])


async def redrive(shop, id):
    """Makes an order a dead letter of a new subscription, and republishes it for that subscription."""
    name = f"worker{next(_numbers)}"
    options = {"subscription": name, "start": EARLIEST, "dead_letter": DeadLetter(after=3)}
    async with shop.client.queue_consumer(shop.name, **options) as queue:
        async for message in queue:
            if json.loads(message.payload)["id"] == id:
                await queue.dead_letter(message, "failed")
                break
    await shop.client.admin.topics.redrive(f"{shop.name}.{name}.dead")


@pytest.mark.parametrize("has_windows", [False, True])
async def test_the_republished_dead_letters_of_another_subscription_are_not_missing(shop, has_windows):
    table = shop.table()
    pipeline = shop.pipeline("SELECT id FROM orders", table.sink(), **{"every": "1 hour"} if has_windows else {})
    await shop.run(pipeline)
    for id in (0, 1):
        await redrive(shop, id)
        await shop.order(("a", 1))
    await shop.run(pipeline, close_windows=True)
    assert (shop.said("rows were deleted"), (await describe_pipeline(shop.client, shop.name)).missing_rows) == (0, 0)
    assert table.rows() == [(id,) for id in range(5)]


async def test_a_skipped_row_is_missing_although_a_republished_dead_letter_precedes_it(shop):
    table, subscriptions = shop.table(), shop.client.admin.subscriptions
    pipeline = shop.pipeline("SELECT id FROM orders", table.sink())
    await shop.run(pipeline)
    [name] = (await shop.client.admin.topics.describe(shop.name)).subscriptions
    await redrive(shop, 0)
    await shop.order(("a", 1))
    await subscriptions.seek(shop.name, name, LATEST)
    await shop.order(("a", 1))
    await shop.run(pipeline)
    assert (shop.said("still has the rows"), len(table.rows())) == (1, 4)
    await subscriptions.seek(shop.name, name, EARLIEST)
    await shop.run(pipeline)
    assert (await describe_pipeline(shop.client, shop.name)).missing_rows == 0
    assert table.rows() == [(id,) for id in range(5)]


async def test_a_rebuild_leaves_out_the_republished_dead_letters_of_another_subscription(shop):
    table = shop.table()
    await redrive(shop, 0)
    await shop.order(("b", 1))
    await shop.run(shop.pipeline(TOTALS, table.sink("shop")))
    await shop.run(shop.pipeline(TOTALS, table.sink("shop")), rebuild=["step"])
    assert table.rows() == [("a", 4), ("b", 8)]


async def test_a_function_is_called_again_only_on_request(shop):
    table, pipeline, calls = shop.table(), Pipeline(shop.name), Counter()

    @pipeline.each(shop.name, to=table.sink("shop"))
    def newest(order):
        calls[order["id"]] += 1
        return {"shop": order["shop"], "price": order["price"]}

    await shop.run(pipeline)
    table.drop()
    with pytest.raises(InvalidArgument, match="write all results with --rebuild newest"):
        await shop.run(pipeline)
    assert calls.total() == 3
    await shop.run(pipeline, rebuild=["newest"])
    assert table.rows() == [("a", 1), ("b", 7)]


async def test_an_edited_constant_rebuilds_the_query_that_reads_it(shop):
    table = shop.table()
    for rate, rebuilds in ((1, 0), (10, 1), (10, 0)):
        await shop.run(with_points(shop, table, rate))
        assert (table.rows(), shop.said("is rebuilt")) == ([("a", 4 * rate), ("b", 7 * rate)], rebuilds)


async def test_a_loaded_value_rewrites_earlier_results_only_on_request(shop):
    table = shop.table()
    for loaded, rebuild, applied, notices in ((1, [], 1, 0), (10, [], 1, 1), (10, [], 1, 0), (20, ["step"], 20, 0)):
        await shop.run(with_points(shop, table, loaded, track_values=False), rebuild=rebuild)
        assert (table.rows(), shop.said("pass --rebuild step")) == ([("a", 4 * applied), ("b", 7 * applied)], notices)


async def test_try_cast_brings_back_the_dead_letters_of_a_stream(shop):
    table = shop.table()
    for cast in ("CAST", "TRY_CAST"):
        query = f"SELECT shop, count(*) AS n, sum({cast}(if(id = 0, shop, '1') AS INT)) AS s FROM orders GROUP BY ALL"
        await shop.run(shop.pipeline(query, table.sink(), errors="dead-letter"))
    assert table.rows() == [("a", 2, 1), ("b", 1, 1)]
