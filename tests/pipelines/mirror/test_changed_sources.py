"""A pipeline on a mirrored table gets past replaced rows, fills a dropped table, and reports a topic that was left."""

import asyncio

import pytest

from magnetar.client import MagnetarError
from magnetar.pipelines import Pipeline, Postgres
from magnetar.pipelines._runtime import runner, stale_inputs
from magnetar.pipelines._runtime.metrics import RunCollector
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import delete_pipeline
from testing.mirrored_shop import eventually


@pytest.fixture(autouse=True)
def _quick_restarts(monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.IDLE_S", 0.05)
    monkeypatch.setattr(runner, "STANDBY_S", 0.02)


def program(shop, query, *, as_stream=False):
    pipeline = Pipeline(shop.name)
    (pipeline.stream if as_stream else pipeline.table)(shop.topic, name="t")
    pipeline.sql(query, to=Postgres(shop.dsn, "c", key="id" if as_stream else None), name="copy")
    return pipeline


async def copy(shop, query, *, as_stream=False, **options):
    await shop.run()
    shop.reports.clear()
    pipeline = program(shop, query, as_stream=as_stream)
    await PipelineRun(shop.client, pipeline, wait=False, report=shop.reports.append, **options).run()


def is_copied(shop, query):
    return sorted(shop.sql("SELECT * FROM c")) == sorted(shop.sql(query))


def said(shop, words):
    return sum(words in line for line in shop.reports)


@pytest.mark.parametrize("as_stream", [False, True])
async def test_a_row_that_was_corrected_or_deleted_no_longer_blocks(shop, as_stream):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, due date)")
    shop.sql("INSERT INTO t SELECT id, '20260-01-31' FROM generate_series(1, 3) id")
    for correction in ("SELECT", "UPDATE t SET due = '2026-01-31' WHERE id = 1; DELETE FROM t WHERE id = 2"):
        shop.sql(correction)
        with pytest.raises(MagnetarError, match="20260-01-31"):
            await copy(shop, "SELECT * FROM t", as_stream=as_stream)
    shop.sql("UPDATE t SET due = '2026-02-01' WHERE id = 3")
    await copy(shop, "SELECT * FROM t", as_stream=as_stream)
    assert (is_copied(shop, "SELECT * FROM t"), said(shop, "newer rows have replaced")) == (True, 1)
    shop.sql("DROP TABLE c; UPDATE t SET due = 'infinity' WHERE id = 1", "UPDATE t SET due = NULL WHERE id = 1")
    await copy(shop, "SELECT * FROM t", as_stream=as_stream)  # The rebuild meets replaced rows too.
    assert is_copied(shop, "SELECT * FROM t")


async def test_a_history_of_changes_skips_no_row(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, due date); INSERT INTO t VALUES (1, '20260-01-31')")
    await shop.run()
    shop.sql("UPDATE t SET due = '2026-01-31'")
    with pytest.raises(MagnetarError, match="20260-01-31"):
        await shop.copy(Postgres(shop.dsn, "c"))


async def test_a_grouped_column_is_renamed_while_an_update_is_unread(shop):
    query = "SELECT {0} AS stage, sum(qty) AS qty FROM t GROUP BY {0}"
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, status text NOT NULL, qty int)")
    shop.sql("INSERT INTO t VALUES (1, 'new', 1), (2, 'paid', 1)")
    await copy(shop, query.format("status"))
    shop.sql("UPDATE t SET qty = 2 WHERE id = 1")
    await shop.run()
    shop.sql("ALTER TABLE t RENAME status TO state")
    await copy(shop, query.format("state"))
    assert is_copied(shop, query.format("state"))


async def test_a_table_is_filled_again_after_a_drop_and_after_a_truncation(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t SELECT id, 1 FROM generate_series(1, 60) id")
    await copy(shop, query := "SELECT * FROM t")
    shop.sql("DROP TABLE c; UPDATE t SET n = 2 WHERE id = 1")
    await copy(shop, query)
    assert (is_copied(shop, query), said(shop, "copy is rebuilt: its table is missing")) == (True, 1)
    shop.sql("TRUNCATE c; UPDATE t SET n = 3 WHERE id = 1")
    await copy(shop, query)
    assert (is_copied(shop, query), said(shop, "copy is rebuilt")) == (True, 1)


async def test_a_topic_that_was_created_again_is_reported_with_a_remedy(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    await copy(shop, query := "SELECT * FROM t")
    await shop.client.admin.topics.delete(shop.topic)
    shop.sql("DELETE FROM t WHERE id = 2")
    await copy(shop, query)
    assert said(shop, f"such rows, run `magnetar pipelines delete {shop.name}`") == 1
    await delete_pipeline(shop.client, shop.name)
    shop.sql("DROP TABLE c")
    await copy(shop, query)
    assert (is_copied(shop, query), said(shop, "created again")) == (True, 0)


async def test_a_rebuild_replaces_a_rejected_row_that_was_corrected(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE c (id int PRIMARY KEY, n int CHECK (n > 0))")
    shop.sql("INSERT INTO t VALUES (1, -1)")
    with pytest.raises(MagnetarError, match="--rebuild STEP"):
        await copy(shop, query := "SELECT * FROM t")
    shop.sql("UPDATE t SET n = 1")
    await copy(shop, query, rebuild=["copy"])
    assert is_copied(shop, query)


async def test_replaced_types_and_generated_columns_get_no_misleading_advice(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v text, twice int GENERATED ALWAYS AS (2 * id) STORED)")
    shop.sql("INSERT INTO t VALUES (1, 'a'), (2, 'bc')")
    with pytest.raises(MagnetarError, match="no column twice; a mirror sends no generated"):
        await copy(shop, "SELECT id, twice FROM t")
    await copy(shop, query := "SELECT id, v::text AS v FROM t")
    shop.sql("ALTER TABLE t ALTER v TYPE int USING length(v)")
    await copy(shop, query)
    assert (is_copied(shop, query), said(shop, "do not see")) == (True, 0)


async def test_a_pipeline_reports_a_topic_while_its_mirror_has_left_it(shop, monkeypatch):
    def ended():
        found = RunCollector("p", lambda: run.statistics).collect()
        return [one.value for family in found for one in family.samples if one.name.endswith("mirror_ended")]

    monkeypatch.setattr(stale_inputs, "SCHEMAS_S", 0.05)
    shop.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    await shop.run(schema := f"{shop.name}.*")
    run = PipelineRun(shop.client, program(shop, "FROM t"), report=shop.reports.append)
    running = asyncio.create_task(run.run())
    await eventually(lambda: ended() == [0])
    for old, new, value in (("t", "u", 1), ("u", "t", 0)):
        shop.sql(f"ALTER TABLE {old} RENAME TO {new}")
        await shop.run(schema)
        await eventually(lambda value=value: ended() == [value])
    run.stop()
    await running
    assert said(shop, f"mirror the table again (its table was renamed to {shop.name}.u)") == 1
    await shop.released()
    await shop.mirror().delete()
    await PipelineRun(shop.client, program(shop, "FROM t"), wait=False, report=shop.reports.append).run()
    assert said(shop, f"the mirror {shop.name} was deleted") == 1
