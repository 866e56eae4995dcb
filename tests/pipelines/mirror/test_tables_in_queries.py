"""Queries of a mirrored table under its dotted name give PostgreSQL's results."""

import asyncio

import pytest

from magnetar.client import InvalidArgument, TopicNotFound
from magnetar.pipelines import Pipeline, Postgres
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.mirrored_shop import eventually

DAILY = "SELECT window_start, sum(total) AS revenue FROM {} GROUP BY ALL"


async def test_copies_and_windows_follow_a_table_that_starts_empty_and_a_later_copy_gets_all_rows(shop):
    async def run(*steps):
        await shop.run()
        pipeline = Pipeline(shop.name)
        pipeline.table(shop.topic, time="placed")
        pipeline.sql(DAILY.format(shop.topic), every="1 day", to=Postgres(shop.dsn, "daily"))
        for table, query in steps:
            pipeline.sql(query.format(shop.topic), to=Postgres(shop.dsn, table))
        await PipelineRun(shop.client, pipeline, wait=False).run()

    large = ("large", "SELECT id AS order_id, line FROM {} WHERE total > 2")
    shop.sql("CREATE TABLE t (id int, line text, total int, placed timestamptz, PRIMARY KEY (id, line))")
    await run(large)
    shop.sql(
        "INSERT INTO t SELECT n, 'a', n, '2025-05-01Z'::timestamptz + n * interval '9 h' FROM generate_series(1, 9) n"
    )
    await run(large)
    shop.sql("UPDATE t SET total = 1, placed = placed - interval '2 d' WHERE id > 7; DELETE FROM t WHERE id = 3")
    await run(large, ("stamped", "SELECT *, now() AS loaded_at FROM {}"))
    assert shop.sql("SELECT * FROM large ORDER BY 1") == shop.sql("SELECT id, line FROM t WHERE total > 2 ORDER BY 1")
    assert shop.sql("SELECT id, line, total, placed FROM stamped ORDER BY 1") == shop.sql("TABLE t ORDER BY 1")
    expected = shop.sql("SELECT (placed AT TIME ZONE 'UTC')::date, sum(total) FROM t GROUP BY 1 ORDER BY 1")
    assert shop.sql("SELECT window_start::date, revenue FROM daily ORDER BY 1") == expected


async def test_a_running_pipeline_rebuilds_a_query_whose_column_gets_another_type(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, k text); INSERT INTO t VALUES (1, '7'), (2, '07'), (3, '8')")
    await shop.run()
    pipeline, reports = Pipeline(shop.name), []
    pipeline.sql(f"SELECT k::VARCHAR AS k, count(*) AS n FROM {shop.topic} GROUP BY 1", to=Postgres(shop.dsn, "c"))
    running = PipelineRun(shop.client, pipeline, report=reports.append)
    task = asyncio.create_task(running.run())
    try:
        await eventually(lambda: running.results or task.done())
        shop.sql("ALTER TABLE t ALTER k TYPE int USING k::int")
        await shop.run()
        await eventually(lambda: task.done() or (running.statistics.rebuilds and len(shop.sql("TABLE c")) == 2))
    finally:
        running.stop()
        await task
    await PipelineRun(shop.client, pipeline, wait=False).run()
    assert shop.sql("SELECT k, n FROM c ORDER BY 1") == [("7", 2), ("8", 1)]
    assert [one for one in reports if "is rebuilt: its type of" in one]


async def test_a_dotted_name_neither_creates_a_topic_nor_reads_events_as_a_table(shop):
    pipeline, reports = Pipeline(shop.name), []
    pipeline.sql(f"SELECT count(*) AS n FROM {shop.topic}", to=f"{shop.name}-out")
    await PipelineRun(shop.client, pipeline, wait=False, report=reports.append).run()
    assert "there is no such topic" in reports[-1]
    with pytest.raises(TopicNotFound):
        await shop.client.admin.topics.describe(shop.topic)
    async with shop.client.producer(shop.topic) as producer:
        await producer.send(b'{"n": 1}', key="7")
    with pytest.raises(InvalidArgument, match="no mirror writes to this topic"):
        await PipelineRun(shop.client, pipeline, wait=False).run()


async def test_a_second_pipeline_sums_the_current_decimals_that_a_function_has_passed_on(shop):
    first, second = Pipeline(shop.name), Pipeline(f"{shop.name}_sum")
    first.each(shop.topic, to=f"{shop.name}_clean", name="clean")(lambda row: row)
    second.sql(
        f"SELECT 1 AS id, count(*) AS n, sum(price) AS total FROM {shop.name}_clean", to=Postgres(shop.dsn, "s", "id")
    )
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, price numeric(9,2)); INSERT INTO t VALUES (1, 5), (2, 6), (3, 7)")
    for change in ("SELECT 1", "UPDATE t SET price = id / 10.0", "DELETE FROM t WHERE id = 3"):
        shop.sql(change)
        await shop.run()
        for pipeline in (first, second):
            await PipelineRun(shop.client, pipeline, wait=False).run()
        assert shop.sql("SELECT n, total FROM s") == shop.sql("SELECT count(*), sum(price) FROM t")
