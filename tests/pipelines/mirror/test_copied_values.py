"""Values that have no exact type in a query keep their meaning in a copy or a join, or stop the run."""

import re

import pytest

from magnetar.client import EARLIEST, LATEST, MagnetarError, Schema, sync
from magnetar.pipelines import Deletion, Pipeline, Postgres, read_sql
from magnetar.pipelines._mirror.topics import TableTopic
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import reset_pipeline
from testing.tables import FILES, use_catalogue


async def test_quotients_among_the_first_rows_are_numbers_in_a_new_table(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v numeric); INSERT INTO t VALUES (1, 0.5), (2, 1 / 3.0)")
    for change in ("INSERT INTO t VALUES (3, 1 / 30000.0)", "UPDATE t SET v = v + 1"):
        shop.sql(change)
        await shop.copy(Postgres(shop.dsn, "c", key="id"), "SELECT id, v AS w FROM t")
        assert shop.sql("TABLE c ORDER BY 1") == shop.sql("TABLE t ORDER BY 1")


async def test_a_numeric_that_fits_no_decimal_needs_an_existing_column(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v numeric); INSERT INTO t VALUES (1, 0.5), (2, 1e40)")
    with pytest.raises(MagnetarError, match=r"v has type DECIMAL.*declare a type"):
        await shop.copy(sink := Postgres(shop.dsn, "c", key="id"))
    shop.sql("CREATE TABLE c (LIKE t INCLUDING ALL)")
    await shop.copy(sink)
    assert shop.sql("TABLE c ORDER BY 1") == shop.sql("TABLE t ORDER BY 1")


async def test_a_join_stops_until_the_snapshot_has_replaced_the_rows_of_a_former_type(shop, monkeypatch):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, 'bb')")
    pipeline, publish = Pipeline(shop.name), TableTopic.publish
    pipeline.table(shop.topic, name="t")
    pipeline.stream(f"{shop.name}-orders", name="orders")
    pipeline.sql("SELECT id, v::VARCHAR AS v FROM orders JOIN t USING (id)", to=Postgres(shop.dsn, "c"))

    async def order(id):
        async with shop.client.producer(f"{shop.name}-orders") as producer:
            await producer.send(b'{"id": %d}' % id)
        await PipelineRun(shop.client, pipeline, wait=False).run()

    async def crashing(self, *arguments):
        await publish(self, *arguments)
        await self.flush()
        raise ZeroDivisionError

    await shop.run()
    await order(1)
    shop.sql("ALTER TABLE t ALTER v TYPE int USING length(v)")
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(TableTopic, "publish", crashing)
        await shop.run()
    with pytest.raises(MagnetarError, match=r"would miss 1 stored .*v has type BIGINT"):
        await order(2)
    await shop.run()
    await order(1)
    assert shop.sql("TABLE c") == [(1, "a"), (2, "2"), (1, "1")]


async def test_an_enum_is_ordered_as_text_while_that_is_its_order(shop):
    shop.sql("CREATE TYPE grade AS ENUM ('b', 'c'); CREATE TABLE t (id int PRIMARY KEY, v grade)")
    shop.sql("INSERT INTO t VALUES (1, 'b'), (2, 'c')")
    await shop.copy(sink := Postgres(shop.dsn, "c"), query := "FROM t WHERE v > 'b'")
    assert shop.sql("TABLE c") == [(2, "c")]
    shop.sql("ALTER TYPE grade ADD VALUE 'a'", "INSERT INTO t VALUES (3, 'a')")
    with pytest.raises(MagnetarError, match="v has the type enum"):
        await shop.copy(sink, query)


async def test_an_enum_sorts_as_in_postgres_and_a_pipeline_is_told_how(shop, server):
    shop.sql("CREATE TYPE step AS ENUM ('new', 'it''s paid', 'done'); CREATE TABLE t (id int PRIMARY KEY, v step)")
    shop.sql("INSERT INTO t VALUES (1, 'done'), (2, 'new'), (3, NULL), (4, 'it''s paid')")
    await shop.run()
    with sync.connect(server) as client:
        for query in (
            "SELECT id, v FROM {} t ORDER BY t.v DESC NULLS LAST",
            "SELECT v, count(*) FROM {} GROUP BY 1 ORDER BY 1",
            "SELECT id, rank() OVER (ORDER BY v) FROM {} ORDER BY id",
            "SELECT -id AS v FROM {} ORDER BY v",
        ):
            found = read_sql(query.format(shop.topic), client=client).to_pylist()
            assert [tuple(row.values()) for row in found] == shop.sql(query.format("t"))
    sink, query = Postgres(shop.dsn, "c", key="id"), "SELECT id FROM t ORDER BY {} LIMIT 2"
    with pytest.raises(MagnetarError, match="alphabetically") as refusal:
        await shop.copy(sink, query.format("v"))
    await shop.copy(sink, query.format(re.search(r"v::ENUM\(.*?\)", str(refusal.value))[0]))
    assert shop.sql("TABLE c ORDER BY id") == [(2,), (4,)]


async def test_the_copy_of_an_empty_table_exists_and_takes_later_rows(shop, tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, total numeric(8,2))")
    tables = [FILES[kind](tmp_path, None) for kind in ("duckdb", "delta", "iceberg")]
    pipeline = Pipeline(shop.name)
    for number, sink in enumerate([*(one.sink for one in tables), Postgres(shop.dsn, "c", key="id")]):
        pipeline.sql(f"FROM {shop.topic}", to=sink, name=f"copy{number}")
    for statement in ("SELECT", "INSERT INTO t VALUES (1, 9.99)", "ALTER TABLE t ALTER total TYPE numeric(14,4)"):
        shop.sql(statement, "UPDATE t SET total = 1234567.8901" if "ALTER" in statement else "SELECT")
        await shop.run()
        await PipelineRun(shop.client, pipeline, wait=False).run()
        assert all([column.name for column in one.sink.columns("")] == ["id", "total"] for one in tables)
        source = shop.sql("TABLE t")
        assert shop.sql("TABLE c") == source
        for table in tables if source else ():
            assert [tuple(row.values()) for row in table.read()] == source


async def test_a_number_is_seconds_in_an_interval_unless_it_comes_from_debezium(shop):
    async def copy(query):
        pipeline = Pipeline(shop.name)
        pipeline.stream(shop.topic, name="t")
        pipeline.sql(query, to=Postgres(shop.dsn, "c"))
        await PipelineRun(shop.client, pipeline, wait=False).run()

    shop.sql("CREATE TABLE c (wait interval)")
    async with shop.client.producer(shop.topic) as producer:
        await producer.send(b'{"wait": 90}')
        await copy("FROM t")
        await producer.send(b'{"wait": 2000000}', properties={"__debezium.context.connectorName": "postgresql"})
    with pytest.raises(MagnetarError, match=r"column wait .*give the number a unit"):
        await copy("FROM t")
    await copy("SELECT to_microseconds(wait) AS wait FROM t")
    assert shop.sql("SELECT wait::text FROM c") == [("00:01:30",), ("00:00:02",)]


async def test_a_query_stops_before_the_padding_of_a_value_changes_its_result(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, v char(3)); INSERT INTO t VALUES (1, 'abc'), (2, 'b')")
    query = "SELECT id, v IN ('a', 'abc') AS listed, rtrim(v) = 'b' AS trimmed FROM t"
    await shop.copy(sink := Postgres(shop.dsn, "c"), query)
    assert shop.sql("TABLE c ORDER BY 1") == shop.sql(f"{query} ORDER BY 1")
    shop.sql("INSERT INTO t VALUES (3, 'a')")
    with pytest.raises(MagnetarError, match=r"v has the type character\(3\).*rtrim\(v\)"):
        await shop.copy(sink, query)


async def test_a_function_passes_bytes_on_to_a_binary_column(shop):
    shop.sql("CREATE TABLE t (id bytea PRIMARY KEY, v bytea, w bytea[]); CREATE TABLE c (LIKE t INCLUDING ALL)")
    shop.sql("INSERT INTO t VALUES ('a', '', ARRAY['x'::bytea]), ('b', NULL, NULL), ('c', 'z', NULL)")
    await shop.run()
    shop.sql("DELETE FROM t WHERE id = 'b'")
    await shop.run()
    pipeline = Pipeline(shop.name)
    pipeline.each(shop.topic, to=Postgres(shop.dsn, "c", key="id"), name="copy")(lambda row: row)
    await PipelineRun(shop.client, pipeline, wait=False).run()
    assert shop.sql("TABLE c ORDER BY 1") == shop.sql("TABLE t ORDER BY 1")


async def test_a_function_deletes_a_binary_key(shop):
    shop.sql("CREATE TABLE t (id bytea PRIMARY KEY); CREATE TABLE c (LIKE t INCLUDING ALL)")
    shop.sql("INSERT INTO t VALUES ('a'); INSERT INTO c VALUES ('a'), ('61')")
    await shop.run()
    pipeline = Pipeline(shop.name)
    pipeline.each(shop.topic, to=Postgres(shop.dsn, "c", key="id"), name="purge")(lambda row: Deletion(row["id"]))
    await PipelineRun(shop.client, pipeline, wait=False).run()
    assert shop.sql("TABLE c") == [(b"61",)]


async def test_a_function_keeps_numbers_beyond_the_range_of_a_float(shop):
    row = b'{"large":1E+400,"small":1E-400,"zero":0.0}'
    async with shop.client.producer(f"{shop.name}-typed", schema=Schema.json('{"type": "object"}')) as producer:
        await producer.send({})
    async with shop.client.reader(f"{shop.name}-typed", stop=LATEST) as reader:
        [prefix] = [one.payload[:5] async for one in reader]
    async with shop.client.producer(shop.name) as producer:
        await producer.send_many([row, prefix + row])
    pipeline = Pipeline(shop.name)
    pipeline.each(shop.name, to=shop.topic, name="copy")(lambda row: row)
    await PipelineRun(shop.client, pipeline, wait=False).run()
    async with shop.client.reader(shop.topic, stop=LATEST) as reader:
        assert [one.payload async for one in reader] == [row, row]


@pytest.mark.parametrize("action", ["NO ACTION", "CASCADE"])
async def test_a_copy_stops_if_a_policy_ignores_its_deletions(shop, action):
    shop.sql(
        f"CREATE ROLE {shop.name} LOGIN; GRANT ALL ON SCHEMA {shop.name} TO {shop.name}",
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE c (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1)",
        "GRANT ALL ON c TO PUBLIC; ALTER TABLE c ENABLE ROW LEVEL SECURITY; CREATE POLICY anyone ON c USING (true)",
        "CREATE POLICY keep ON c AS RESTRICTIVE FOR DELETE USING (false)",
        f"CREATE TABLE child (id int REFERENCES c ON DELETE {action})",
    )
    await shop.copy(sink := Postgres(f"{shop.dsn} user={shop.name}", "c", key="id"))
    shop.sql("INSERT INTO t VALUES (2); DELETE FROM t; INSERT INTO t VALUES (2)")
    with pytest.raises(MagnetarError, match="row-level security"):
        await shop.copy(sink)
    shop.sql("DROP POLICY keep ON c")
    await shop.copy(sink)
    assert shop.sql("TABLE c") == [(2,)]


@pytest.mark.parametrize("remedy", ["table", "history"])
async def test_an_aggregate_follows_a_mirrored_deletion_only_in_a_table(shop, remedy):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1), (2, 2)")
    await shop.copy(sink := Postgres(shop.dsn, "c", key="id"), query := "SELECT 1 AS id, sum(n) AS n FROM t")
    shop.sql("DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 4)")
    await shop.copy(sink, query)
    if remedy == "table":
        await reset_pipeline(shop.client, shop.name, EARLIEST)
        pipeline = Pipeline(shop.name)
        pipeline.table(shop.topic, name="t")
        pipeline.sql(query, to=sink)
        await PipelineRun(shop.client, pipeline, wait=False).run()
    else:
        await shop.copy(sink, query)
    assert shop.sql("TABLE c") == [(1, 5 if remedy == "table" else 7)]
