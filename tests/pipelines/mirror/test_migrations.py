"""A copy of a mirrored table follows a migration, or stops before the first wrong row with a remedy that works."""

import asyncio
import os
import subprocess
import sys

import duckdb
import pytest

from magnetar.client import MagnetarError, connect
from magnetar.client.testing import StandaloneServer
from magnetar.pipelines import DuckDB, Pipeline, Postgres
from magnetar.pipelines._mirror import topics
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.forked_server import ForkedServer
from testing.mirrored_shop import eventually
from testing.released_version import released_environment, released_server


def twins(shop, columns, values, key="id"):
    """Creates the table and an empty copy with the same definition, and returns the sink for the copy."""
    shop.sql(f"CREATE TABLE t ({columns}); CREATE TABLE c (LIKE t INCLUDING ALL); INSERT INTO t VALUES {values}")
    return Postgres(shop.dsn, "c", key=key)


def rows(shop, table):
    return shop.sql(f"SELECT x::text FROM {table} x ORDER BY 1")


@pytest.mark.parametrize(
    ("type", "value", "migration", "new_value"),
    [
        ("date", "2025-01-01", "ALTER v TYPE timestamptz", "2025-01-02 03:04Z"),
        ("int", "7", "ALTER v TYPE text", "seven"),
        ("text", "2.5", "ALTER v TYPE numeric USING v::numeric", "0.33333333333333333333"),
        ("text", "cafe", "ALTER v TYPE bytea USING v::bytea", "\\x00"),
        ("bytea", "x", "ALTER v TYPE text", "cafe"),
        ("text", "42", "ALTER v TYPE jsonb USING v::jsonb", "null"),
        ("int", "1", "ALTER v TYPE int[] USING ARRAY[v]", "{2,3}"),
        ("text", "a", 'RENAME v TO "V"', "b"),
        ("text", "a", 'RENAME id TO "ID"', "b"),
        ("text", "a", "RENAME v TO w", "b"),
    ],
)
async def test_a_copy_follows_a_migration_of_both_tables(shop, type, value, migration, new_value):
    sink = twins(shop, f"id int PRIMARY KEY, v {type}", f"(1, '{value}'), (2, NULL)")
    await shop.copy(sink)
    shop.sql("DELETE FROM t WHERE id = 2", *(f"ALTER TABLE {name} {migration}" for name in "tc"))
    shop.sql(f"INSERT INTO t VALUES (3, '{new_value}')")
    await shop.copy(sink)
    assert rows(shop, "c") == rows(shop, "t")


@pytest.mark.parametrize("migration", ["DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (b, a)", "ALTER a TYPE text"])
async def test_a_new_spelling_of_the_key_deletes_no_row_of_a_copy(shop, monkeypatch, migration):
    sink = twins(shop, "a int, b int, PRIMARY KEY (a, b)", "(1, 5), (2, 5), (3, 5)", ["a", "b"])
    await shop.copy(sink)
    shop.sql("CREATE TABLE notes (a int, b int, FOREIGN KEY (a, b) REFERENCES c ON DELETE CASCADE)")
    shop.sql("INSERT INTO notes VALUES (3, 5); DELETE FROM t WHERE a = 2", f"ALTER TABLE t {migration}")
    publish = topics.TableTopic.publish

    async def crashing(self, *arguments):
        await publish(self, *arguments)
        await self.flush()
        raise ZeroDivisionError

    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(topics.TableTopic, "publish", crashing)
        await shop.run()
    shop.sql("DELETE FROM t WHERE a = '1'")  # Its old key has a tombstone, and its new key has no row yet.
    await shop.copy(sink)
    assert rows(shop, "c") == rows(shop, "notes") == [("(3,5)",)]
    assert await shop.is_equal()


async def test_a_key_with_other_columns_stops_the_copy_until_it_is_rebuilt(shop, server):
    sink = twins(shop, "id int PRIMARY KEY, n int UNIQUE", "(1, 5), (2, 6)")
    await shop.copy(sink)
    shop.sql("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (n)")
    with pytest.raises(MagnetarError, match=r"changed from \(id\) to \(n\)"):
        await shop.copy(sink)
    assert rows(shop, "c") == rows(shop, "t")
    with ForkedServer(["pipelines", "delete", shop.name, "--server", server]) as deleting:
        assert await asyncio.to_thread(deleting.wait) == 0
    await shop.client.admin.topics.compact(shop.topic, wait=True)
    shop.sql("TRUNCATE c; DELETE FROM t WHERE n = 5")
    await shop.copy(Postgres(shop.dsn, "c", key="n"))
    assert rows(shop, "c") == [("(2,6)",)]


async def test_a_query_that_names_a_renamed_column_stops_instead_of_reading_null(shop):
    sink = twins(shop, "id int PRIMARY KEY, v text", "(1, 'a')")
    await shop.copy(sink, "SELECT id, v FROM t")
    shop.sql("ALTER TABLE t RENAME v TO w; INSERT INTO t VALUES (2, 'b')")
    with pytest.raises(MagnetarError, match="column v, which the mirrored table no longer has"):
        await shop.copy(sink, "SELECT id, v FROM t")
    assert rows(shop, "c") == [("(1,a)",)]
    await shop.copy(sink, "SELECT id, w AS v FROM t")
    assert rows(shop, "c") == rows(shop, "t")


@pytest.mark.parametrize("remedy", [{"columns": {"v": "VARCHAR"}}, {"errors": "dead-letter"}])
async def test_a_value_without_a_type_stops_the_copy_until_a_remedy_is_chosen(shop, remedy):
    sink = twins(shop, "id int PRIMARY KEY, v numeric", "(1, 0.5)")
    await shop.copy(sink)
    shop.sql("UPDATE t SET v = 'NaN'")
    with pytest.raises(MagnetarError, match=r'v has type DECIMAL.*columns={"v": "VARCHAR"}.*dead-letter'):
        await shop.copy(sink)
    await shop.copy(sink, **remedy)
    assert rows(shop, "c") == [("(1,NaN)" if "columns" in remedy else "(1,0.5)",)]


@pytest.mark.parametrize("step", ["query", "function", "running"])
async def test_json_arrives_as_the_same_document(shop, step):
    documents = ["42", "false", "null", '"dark"', '"{}"', '"7"', '{"a":  1.10}', '["1"]']
    values = ", ".join(f"({id}, '{one}', '{one}', ARRAY['{one}'::jsonb, NULL])" for id, one in enumerate(documents))
    sink = twins(shop, "id int PRIMARY KEY, a jsonb, b json, d jsonb[]", f"{values}, (9, NULL, NULL, NULL)")
    await shop.run()
    pipeline = Pipeline(shop.name)
    if step == "function":
        pipeline.each(shop.topic, to=sink, name="same")(lambda row: row)
    else:
        (pipeline.stream if step == "query" else pipeline.table)(shop.topic, name="t")
        pipeline.sql("SELECT id, x AS a, b, d FROM (SELECT id, a AS x, b, d FROM t)", to=sink)
    await PipelineRun(shop.client, pipeline, wait=False).run()
    assert rows(shop, "c") == rows(shop, "t")


async def test_the_topic_follows_changes_inside_a_type_and_a_key_that_changed_and_returned(shop):
    shop.sql("CREATE TYPE mood AS ENUM ('ok'); CREATE TYPE pair AS (n int, moods mood[])")
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int, v pair); INSERT INTO t VALUES (1, 1, '(1,{ok})')")
    await shop.run()
    key = "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY"
    for statement in (
        "ALTER TYPE pair DROP ATTRIBUTE n",
        "ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'",
        f"{key} (n); UPDATE t SET id = 2; {key} (id)",
    ):
        shop.sql(statement)
        await shop.run()
        newest = {key["id"]: row for key, row in await shop.messages()}
        assert [(id, row["v"]) for id, row in newest.items() if row] == shop.sql("SELECT id, v::text FROM t")


async def test_a_running_pipeline_follows_a_table_back_to_an_earlier_definition(shop):
    sink = twins(shop, "id int PRIMARY KEY, v text", "(1, '1.5')")
    shop.sql("ALTER TABLE c ALTER v TYPE varchar(9)")
    pipeline = Pipeline(shop.name)
    pipeline.stream(shop.topic, name="t")
    pipeline.sql("SELECT id, v::VARCHAR AS v FROM t", to=sink)
    async with shop.running():
        running = asyncio.create_task(PipelineRun(shop.client, pipeline).run())
        for change in ("text", "float8 USING 2.5", "text USING '2.50'"):
            # The statement may wait for the lock of a snapshot, which needs this event loop to finish.
            await asyncio.to_thread(shop.sql, f"ALTER TABLE t ALTER v TYPE {change}")
            await eventually(lambda: (running.done() and running.result()) or rows(shop, "c") == rows(shop, "t"))
        running.cancel()
        await asyncio.wait([running])


async def test_a_migration_passes_through_a_topic_between_two_queries(shop):
    sink = twins(shop, "id int PRIMARY KEY, v date, a jsonb", "(1, '2025-01-01', '42')")
    pipeline = Pipeline(shop.name)
    pipeline.stream(shop.topic, name="t")
    pipeline.sql("FROM t", to=f"{shop.name}_rows", key="id")
    pipeline.sql(f"FROM {shop.name}_rows", to=sink)
    for statement in ("SELECT", "ALTER TABLE {} ALTER v TYPE timestamptz"):
        shop.sql(*map(statement.format, "tc"), "UPDATE t SET v = now()")
        await shop.run()
        await PipelineRun(shop.client, pipeline, wait=False).run()
        assert rows(shop, "c") == rows(shop, "t")


async def test_a_copy_stops_if_it_would_lack_a_column(shop):
    sink = twins(shop, 'id int PRIMARY KEY, v int, "V" int', "(1, 2, 3)")
    with pytest.raises(MagnetarError, match="cannot see the column V"):
        await shop.copy(sink)
    with pytest.raises(MagnetarError, match="cannot see the column V"):
        await shop.copy(sink, 'SELECT id, "V" AS v FROM t')
    await shop.copy(sink, "SELECT id, v FROM (FROM t)")
    assert rows(shop, "c") == [("(1,2,)",)]


@pytest.mark.parametrize(
    ("migration", "query", "value"),
    [
        ("DROP v", "SELECT id, v FROM t", None),
        ("DROP v", "SELECT * EXCLUDE (v) FROM t", None),
        ("RENAME v TO x", "SELECT id, coalesce(w, v) AS v FROM t", 3),
    ],
)
async def test_a_query_continues_if_it_does_not_need_the_values_of_a_dropped_column(shop, migration, query, value):
    sink = twins(shop, "id int PRIMARY KEY, v int, w int", "(1, 2, 3)")
    await shop.copy(sink, query)
    shop.sql(f"ALTER TABLE t {migration}; UPDATE t SET id = 5")
    await shop.copy(sink, query)
    assert shop.sql("SELECT id, v FROM c") == [(5, value)]
    with pytest.raises(MagnetarError, match="column v, which the mirrored table no longer has"):
        await shop.copy(sink, f"{query} WHERE t.v > 0")


async def test_a_new_pipeline_does_not_read_null_for_a_column_that_was_renamed_earlier(shop):
    sink = twins(shop, "id int PRIMARY KEY, v int", "(1, 2)")
    await shop.run()
    shop.sql("ALTER TABLE t RENAME v TO w")
    with pytest.raises(MagnetarError, match="column v, which the mirrored table no longer has"):
        await shop.copy(sink, "SELECT id, v FROM t")


async def test_the_changes_of_a_busy_row_are_divided_among_transactions(shop, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines.sinks.postgres_changes.VERSIONS_MAX", 3)
    sink = twins(shop, "id int PRIMARY KEY, n int", "(1, 0)")
    shop.sql(
        "CREATE TABLE log (n int, transaction bigint DEFAULT txid_current())",
        "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO log SELECT NEW.n; RETURN NEW; END'",
        "CREATE TRIGGER f AFTER UPDATE ON c FOR EACH ROW EXECUTE FUNCTION f()",
    )
    await shop.run()
    shop.sql("UPDATE t SET n = n + 1;" * 7)
    await shop.copy(sink)
    assert shop.sql("SELECT array_agg(n), count(DISTINCT transaction) > 2 FROM log") == [([*range(1, 8)], True)]


@pytest.mark.parametrize(("type", "value"), [("int[]", "{1}"), ("date", "2025-01-01")])
async def test_a_copy_stops_until_its_column_has_the_new_type_too(shop, type, value):
    shop.sql(f"CREATE TABLE t (id int PRIMARY KEY, v {type}); INSERT INTO t VALUES (1, '{value}')")
    await shop.copy(sink := Postgres(shop.dsn, "c", key="id"))
    shop.sql("ALTER TABLE t ALTER v TYPE text USING 'soon'")
    with pytest.raises(MagnetarError, match=r"column v .* change the column's type"):
        await shop.copy(sink)
    shop.sql("ALTER TABLE c ALTER v TYPE text")
    await shop.copy(sink)
    assert rows(shop, "c") == [("(1,soon)",)]


async def test_a_renamed_array_is_still_a_list_in_the_copy(shop, tmp_path):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v int[]); INSERT INTO t VALUES (1, '{2}')")
    await shop.run()
    shop.sql("ALTER TABLE t RENAME v TO w")
    await shop.copy(DuckDB(tmp_path / "copy.duckdb", "c", key="id"))
    with duckdb.connect(tmp_path / "copy.duckdb") as copy:
        assert copy.sql("SELECT v, w FROM c").fetchall() == [(None, [2])]


RELEASED_PROGRAM = """
import asyncio, sys
from magnetar.client import connect
from magnetar.pipelines import Pipeline, Postgres, PostgresMirror
from magnetar.pipelines._runtime.runner import PipelineRun

async def main(server, name, dsn, topic):
    pipeline = Pipeline(name)
    pipeline.stream(topic, name="t")
    pipeline.sql("FROM t", to=Postgres(dsn, "c", key="id"))
    async with connect(server) as client:
        await PostgresMirror(client, name, dsn, ["t"], report=print).run(wait=False)
        await PipelineRun(client, pipeline, wait=False).run()

asyncio.run(main(*sys.argv[1:]))
"""


def run_released(shop, server, environment):
    command = [sys.executable, "-c", RELEASED_PROGRAM, server, shop.name, shop.dsn, shop.topic]
    return subprocess.check_output(command, env=os.environ | environment, text=True)


async def test_a_mirror_and_its_copy_continue_from_an_old_release_and_in_the_last_one(shop, tmp_path, monkeypatch):
    shop.sql("CREATE TYPE mood AS ENUM ('ok', 'sad')")
    columns = "id int PRIMARY KEY, a jsonb, b mood, d interval, e numeric"
    sink = twins(shop, columns, "(1, '{}', 'ok', '1 day', 1), (2, '[]', 'sad', '0', 2)")
    old = released_environment(tmp_path / "old", "93672703")
    with released_server(old, tmp_path / "data") as address:
        assert "snapshot" in run_released(shop, address, old)
    await shop.released()
    shop.sql("DELETE FROM t WHERE id = 2; UPDATE t SET a = '42', e = 1 / 3.0")
    with StandaloneServer(data_dir=tmp_path / "data") as server:
        async with connect(server.address) as client:
            monkeypatch.setattr(shop, "client", client)
            await shop.copy(sink)
            assert (rows(shop, "c"), shop.reports) == (rows(shop, "t"), [])
            shop.sql("INSERT INTO t VALUES (3)")
            assert "snapshot" not in run_released(shop, server.address, released_environment(tmp_path / "last"))
            assert (rows(shop, "c"), len(await shop.messages())) == (rows(shop, "t"), 5)
