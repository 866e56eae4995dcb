"""Mirrors of tables in a real PostgreSQL server. Many cases come from bug reports about other tools of this kind."""

import asyncio
import urllib.request
from contextlib import asynccontextmanager, suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal

import duckdb
import pytest

from magnetar.client import MagnetarError, sync
from magnetar.pipelines import DuckDB, Pipeline, PostgresMirror, read_table
from magnetar.pipelines._mirror import session, topics
from magnetar.pipelines._mirror.metrics import serve_metrics
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.mirrored_shop import LONG, OPTIONS, create, eventually
from testing.postgres_server import postgres_server


async def test_a_snapshot_is_followed_by_each_committed_change_once(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int DEFAULT 5)", "INSERT INTO t VALUES (1, NULL)")
    assert await shop.run() == 1
    shop.sql("INSERT INTO t VALUES (2)", "BEGIN", "DELETE FROM t", "ROLLBACK", "UPDATE t SET id = 3 WHERE id = 1")
    shop.sql("SET synchronous_commit = off", "DELETE FROM t WHERE id = 2; TRUNCATE t; INSERT INTO t VALUES (3, 7)")
    assert (await shop.run(), await shop.run()) == (6, 0)
    assert [(key["id"], row) for key, row in await shop.messages()] == [
        (1, {"id": 1, "n": None}),
        (2, {"id": 2, "n": 5}),
        (1, None),
        (3, {"id": 3, "n": None}),
        (2, None),
        (3, None),
        (3, {"id": 3, "n": 7}),
    ]


@pytest.mark.parametrize("identity", ["DEFAULT", "FULL"])
async def test_an_unchanged_long_value_is_the_one_that_the_row_had_at_that_time(shop, identity):
    create(shop)
    shop.sql(f"ALTER TABLE t REPLICA IDENTITY {identity}")
    await shop.run()
    await shop.client.admin.topics.compact(shop.topic, wait=True)
    [(body,)] = shop.sql("SELECT body FROM t WHERE id = 1")
    shop.sql(
        "UPDATE t SET n = 1 WHERE id = 1", "UPDATE t SET id = 9 WHERE id = 1", "UPDATE t SET body = 'x' WHERE id = 9"
    )
    shop.sql(f"INSERT INTO t VALUES (3, 0, {LONG}); UPDATE t SET n = 1 WHERE id = 3")
    await shop.run()
    assert [row["body"] for _, row in (await shop.messages())[2:] if row][:3] == [body, body, "x"]
    assert await shop.is_equal()
    assert not [line for line in shop.reports if "new snapshot" in line]


async def test_a_long_key_that_is_stored_outside_its_row_identifies_an_update(shop):
    shop.sql("CREATE TABLE t (id text PRIMARY KEY, n int)", "ALTER TABLE t ALTER id SET STORAGE EXTERNAL")
    shop.sql("INSERT INTO t VALUES (repeat('k', 2500), 0)")
    await shop.run()
    shop.sql("UPDATE t SET n = 1")
    assert (await shop.run(), await shop.is_equal()) == (1, True)


class Crash(Exception):
    pass


async def test_a_crash_after_any_message_neither_repeats_nor_loses_one(shop, monkeypatch):
    create(shop, 3)
    publish = topics.TableTopic.publish

    async def crashing(self, *arguments):
        await publish(self, *arguments)
        await self.flush()
        raise Crash

    async def run_one_message_at_a_time():
        for _ in range(20):
            with suppress(Crash):
                return await shop.run()
        raise AssertionError("the mirror makes no progress")

    monkeypatch.setattr(topics.TableTopic, "publish", crashing)
    await run_one_message_at_a_time()
    shop.sql(
        "UPDATE t SET id = 4 WHERE id = 1; UPDATE t SET n = 1 WHERE id = 4", "TRUNCATE t; INSERT INTO t VALUES (2)"
    )
    await run_one_message_at_a_time()
    found = [key["id"] if row else -key["id"] for key, row in await shop.messages()]
    assert (found, await shop.is_equal()) == ([1, 2, 3, 4, -1, 4, -2, -3, -4, 2], True)


async def test_the_slot_stays_while_messages_are_unconfirmed(shop, monkeypatch):
    create(shop)
    await shop.run()
    is_held, flush, release = asyncio.Event(), topics.TableTopic.flush, asyncio.Event()

    async def held(self):
        if self.end_offset > 2:
            is_held.set()
            await release.wait()
        await flush(self)

    monkeypatch.setattr(topics.TableTopic, "flush", held)
    monkeypatch.setattr("magnetar.pipelines._mirror.replication.STATUS_S", 0.01)
    async with shop.running():
        [(lsn,)] = shop.sql("DELETE FROM t WHERE id = 1 RETURNING pg_current_wal_insert_lsn() - '0/0'")
        await is_held.wait()
        await asyncio.sleep(0.3)  # Many status messages are sent in this time.
        assert shop.slot_lsn() <= lsn
        release.set()
        await eventually(lambda: shop.slot_lsn() > lsn)


async def test_the_slot_advances_while_only_other_tables_change(shop):
    create(shop)
    async with shop.running() as mirror:
        [(lsn,)] = shop.sql("CREATE TABLE other AS SELECT 1", "SELECT pg_current_wal_lsn() - '0/0'")
        await eventually(lambda: shop.slot_lsn() >= lsn)
        url = f"http://127.0.0.1:{serve_metrics(mirror._run, 0)}/metrics"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
            text = response.read().decode()
    assert f'operation="snapshot",topic="public/default/{shop.topic}"}} 2.0' in text
    assert "magnetar_mirror_lag_bytes{" in text


async def test_changes_around_the_snapshot_of_an_added_table_appear_once(shop, monkeypatch):
    create(shop)
    shop.sql("CREATE TABLE u (id serial PRIMARY KEY)")
    await shop.run()
    exported = session.exported_snapshot

    @asynccontextmanager
    async def amid_changes(dsn):
        shop.sql("INSERT INTO u DEFAULT VALUES; UPDATE t SET n = 1")
        async with exported(dsn) as snapshot:
            shop.sql("INSERT INTO u DEFAULT VALUES")
            yield snapshot

    monkeypatch.setattr(session, "exported_snapshot", amid_changes)
    assert await shop.run("t", "u") == 4
    assert (await shop.is_equal(), await shop.is_equal("u")) == (True, True)


async def test_a_table_that_was_left_out_for_a_while_is_brought_up_to_date(shop):
    create(shop)
    shop.sql("CREATE TABLE u (id int PRIMARY KEY)")
    await shop.run("t", "u")
    await shop.run("u")
    shop.sql("DELETE FROM t WHERE id = 1")
    await shop.run("u")
    assert (await shop.run("t", "u"), await shop.is_equal()) == (1, True)


@pytest.mark.parametrize(
    ("statement", "messages"),
    [
        ("ALTER TABLE t ADD note text; UPDATE t SET note = 'x' WHERE id = 1", 1),
        ("ALTER TABLE t ADD note text DEFAULT 'x'", 2),
        ("ALTER TABLE t ADD number serial", 2),
        ("ALTER TABLE t ALTER n TYPE int USING id - 1", 1),
        ("ALTER TABLE t DROP n; ALTER TABLE t ADD n int", 2),
        ("ALTER TABLE t RENAME n TO m", 2),
        ("ALTER TABLE t ADD x int; UPDATE t SET x = 1, n = 5 WHERE id = 1; ALTER TABLE t DROP x", 1),
        ("UPDATE t SET n = id + 1; ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (n)", 4),
        ("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)", 2),
        ("ALTER PUBLICATION {0} DROP TABLE t; DELETE FROM t; ALTER PUBLICATION {0} ADD TABLE t", 2),
        ("DROP PUBLICATION {0}; DELETE FROM t", 2),
        ("ALTER TABLE t ADD v int; UPDATE t SET v = 1; ALTER TABLE t DROP v; ALTER TABLE t ADD v int", 0),
        ("VACUUM FULL t", 0),
    ],
)
async def test_the_topic_equals_the_table_after_ddl(shop, statement, messages):
    create(shop)
    await shop.run()
    shop.sql(statement.format(shop.slot))
    assert (await shop.run(), await shop.is_equal()) == (messages, True)


@pytest.mark.parametrize(
    ("statement", "snapshots"),
    [
        ("ALTER TABLE t DETACH PARTITION rest; UPDATE rest SET n = 2; ALTER TABLE t ATTACH PARTITION rest DEFAULT", 2),
        ("CREATE TABLE p PARTITION OF t FOR VALUES IN (2); INSERT INTO t VALUES (2); DROP TABLE p", 2),
        ("UPDATE t SET n = 2; ALTER TABLE t ADD v int; UPDATE t SET v = 3", 1),
    ],
    ids=["reattached", "short-lived", "unchanged"],
)
async def test_a_partition_that_came_and_went_leads_to_a_snapshot(shop, statement, snapshots):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY LIST (id)")
    shop.sql("CREATE TABLE rest PARTITION OF t DEFAULT; INSERT INTO t VALUES (1, 1)")
    await shop.run()
    shop.sql(*statement.split(";"))
    await shop.run()
    assert (await shop.is_equal(), sum(": copied " in line for line in shop.reports)) == (True, snapshots)


async def test_a_label_that_was_renamed_and_renamed_back_leads_to_a_snapshot(shop):
    shop.sql("CREATE TYPE e AS ENUM ('a'); CREATE TABLE t (id int PRIMARY KEY, v e)")
    await shop.run()
    rename = "ALTER TYPE e RENAME VALUE '{}' TO '{}'"
    shop.sql(rename.format("a", "z"), "INSERT INTO t VALUES (1, 'z')", rename.format("z", "a"))
    assert (await shop.run(), await shop.is_equal()) == (1, True)


async def test_a_column_that_is_no_longer_generated_arrives_with_its_values(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int GENERATED ALWAYS AS (2 * id) STORED); INSERT INTO t VALUES (1)")
    await shop.run()
    shop.sql("ALTER TABLE t ALTER n DROP EXPRESSION")
    assert (await shop.run(), await shop.is_equal()) == (1, True)


async def test_a_running_mirror_notices_new_columns_and_outlasts_a_restart_of_the_server(shop, postgres):
    create(shop)
    async with shop.running() as mirror:
        # These statements may wait for a lock of the mirror, which runs in this event loop.
        await asyncio.to_thread(shop.sql, "ALTER TABLE t ADD a int; UPDATE t SET a = 1 WHERE id = 1")
        await eventually(shop.is_equal)
        assert mirror._run.snapshots == 1
        await asyncio.to_thread(shop.sql, "ALTER TABLE t ADD b int DEFAULT 3")
        await eventually(shop.is_equal)
        shop.sql("UPDATE t SET n = n + 1")
        await eventually(shop.is_equal)
        before = len(await shop.messages())
        await asyncio.to_thread(postgres.stop)  # After a crash, PostgreSQL's slot is at an earlier position.
        await asyncio.to_thread(postgres.start, OPTIONS)
        shop.sql("DELETE FROM t WHERE id = 1")
        await eventually(shop.is_equal)
        assert len(await shop.messages()) == before + 1


async def test_partitions_are_one_table_and_generated_columns_are_left_out(shop):
    shop.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10)",
        "CREATE TABLE high (n int, id int NOT NULL); ALTER TABLE t ATTACH PARTITION high DEFAULT",
        "CREATE TABLE u (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED, n int)",
        "CREATE TABLE child () INHERITS (u); INSERT INTO child VALUES (7); INSERT INTO u VALUES (1)",
        "INSERT INTO t VALUES (1, 1), (2, 2), (11, 3)",
    )
    for statement in ("UPDATE t SET id = 12 WHERE id = 1", "TRUNCATE low", "ALTER TABLE t DETACH PARTITION high"):
        await shop.run("t", "u")
        shop.sql(statement, "UPDATE u SET n = 4")
        await shop.run("t", "u")
        assert await shop.is_equal(), statement
    assert {str(row) for _, row in await shop.messages(f"{shop.topic[:-1]}u")} == {
        "{'id': 1, 'n': None}",
        "{'id': 1, 'n': 4}",
    }


async def test_a_long_value_survives_if_only_the_parent_of_its_partition_logs_whole_rows(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, body text) PARTITION BY RANGE (id)")
    shop.sql("CREATE TABLE part PARTITION OF t DEFAULT; ALTER TABLE t REPLICA IDENTITY FULL")
    shop.sql(f"INSERT INTO t VALUES (1, {LONG})")
    await shop.run()
    shop.sql("UPDATE t SET id = 2")
    assert (await shop.run(), await shop.is_equal()) == (2, True)


TYPES = [
    ("bigint", "9223372036854775807", 2**63 - 1),
    ("numeric(30,10)", "12345678901234567890.0123456789", Decimal("12345678901234567890.0123456789")),
    ("numeric", "0.123456789012", Decimal("0.123456789012")),
    ("numeric(50,2)", "1e45", f"1{'0' * 45}.00"),
    ("numeric(3,-2)", "12300", 12300),
    ("price", "2.50", Decimal("2.50")),
    ("float8", "0.30000000000000004", 0.30000000000000004),
    ("float4", "-Infinity", float("-inf")),
    ("boolean", "f", False),
    ("text", 'a\t"\\N\nü😀', 'a\t"\\N\nü😀'),
    ("bytea", "\\x00ff", b"\x00\xff"),
    ("date", "0001-02-03", date(1, 2, 3)),
    ("time", "01:02:03.000004", time(1, 2, 3, 4)),
    ("timestamp", "1969-12-31 23:59:59.5", datetime(1969, 12, 31, 23, 59, 59, 500000)),
    ("timestamptz", "2025-05-01 12:00+05:30", datetime(2025, 5, 1, 6, 30, tzinfo=UTC)),
    ("interval", "1 mon 0.000001 s", "1 mon 00:00:00.000001"),
    ("uuid", "00000000-0000-0000-0000-00000000000a", "00000000-0000-0000-0000-00000000000a"),
    ("jsonb", "null", "null"),
    ("text[]", '{"NULL",NULL,"","a,\\"{b}\\\\"}', ["NULL", None, "", 'a,"{b}\\']),
    ("price[]", "{1.10}", [Decimal("1.10")]),
    ("mood[]", "{}", []),
    ("mood", "ok", "ok"),
]


async def test_each_type_arrives_exactly_in_a_snapshot_and_in_a_change(shop, server, tmp_path):
    columns = ", ".join(f"c{at} {type}" for at, (type, _, _) in enumerate(TYPES))
    values = ", ".join(f"$${text}$$" for _, text, _ in TYPES)
    shop.sql("CREATE DOMAIN price AS numeric(9,2); CREATE TYPE mood AS ENUM ('ok')")
    shop.sql(f"CREATE TABLE t (id int PRIMARY KEY, {columns})", f"INSERT INTO t VALUES (1, {values})")
    odd = "-cDateStyle=German -cTimeZone=Asia/Tokyo -cextra_float_digits=0 -cbytea_output=escape"
    mirror = shop.mirror(dsn=f"options='-csearch_path={shop.name} {odd}' client_encoding=LATIN1")
    await mirror.run(wait=False)
    shop.sql(f"INSERT INTO t VALUES (2, {values})", "INSERT INTO t VALUES (3)")
    await mirror.run(wait=False)
    with sync.connect(server) as client:
        rows = [list(row.values())[1:] for row in read_table(shop.topic, by_key=False, client=client).to_pylist()]
    assert rows == [[value for _, _, value in TYPES]] * 2 + [[None] * len(TYPES)]


async def test_values_that_pipelines_have_no_type_for_keep_their_text(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, a date, b timestamp, c numeric(3), d int[], e int[])")
    shop.sql("INSERT INTO t VALUES (1, 'infinity', '0044-03-15 BC', 'NaN', '[0:0]={1}', '{{1},{2}}')")
    await shop.run()
    [(_, row)] = await shop.messages()
    assert list(row.values()) == [1, "infinity", "0044-03-15 00:00:00 BC", "NaN", "[0:0]={1}", [[1], [2]]]


async def test_a_pipeline_deletes_the_rows_of_keys_of_any_type(shop, tmp_path):
    types = "a timestamptz, b numeric(9,2), c text, d uuid, e date, f bytea, g timestamp"
    shop.sql(f"CREATE TABLE t (n int, {types}, PRIMARY KEY (a, b, c, d, e, f, g))")
    shop.sql(
        "INSERT INTO t SELECT n, '2025-05-01 12:00:00.5Z', 2.50, '', gen_random_uuid(), now(), 'x', '2025-05-01' "
        "FROM generate_series(1, 2) n"
    )
    await shop.run()
    shop.sql("DELETE FROM t WHERE n = 1")
    await shop.run()
    pipeline = Pipeline(shop.name)
    pipeline.stream(shop.topic, name="t")
    pipeline.sql("FROM t", to=DuckDB(str(tmp_path / "copy.duckdb"), "t", key=list("abcdefg")))
    await PipelineRun(shop.client, pipeline, wait=False).run()
    with duckdb.connect(tmp_path / "copy.duckdb") as copy:
        assert copy.sql("SELECT n, b FROM t").fetchall() == [(2, Decimal("2.50"))]


@pytest.mark.parametrize(
    ("definition", "words"),
    [
        ("TABLE t (id int)", "no key that identifies its rows: add a primary key"),
        ("TABLE t (id int PRIMARY KEY DEFERRABLE)", "no key"),
        ("TABLE t (id int PRIMARY KEY); ALTER TABLE t REPLICA IDENTITY NOTHING", "REPLICA IDENTITY DEFAULT"),
        ("UNLOGGED TABLE t (id int PRIMARY KEY)", "unlogged"),
        ("VIEW t AS SELECT 1", "view"),
        ('TABLE "T" (id int PRIMARY KEY)', "does not exist"),
    ],
)
async def test_an_unsuitable_table_is_refused_before_anything_is_created(shop, definition, words):
    shop.sql("CREATE TABLE good (id int PRIMARY KEY)", f"CREATE {definition}")
    with pytest.raises(MagnetarError, match=words):
        await shop.run("good", "t")
    assert (
        shop.sql(f"SELECT 1 FROM pg_publication WHERE pubname = '{shop.slot}' UNION SELECT 1 FROM pg_replication_slots")
        == []
    )
    assert not [one for one in await shop.client.admin.topics.list() if f"/{shop.name}." in one]


async def test_a_role_is_told_what_it_lacks_and_sees_no_filtered_snapshot(shop):
    shop.sql("CREATE TABLE t (id int NOT NULL UNIQUE); ALTER TABLE t REPLICA IDENTITY USING INDEX t_id_key")
    shop.sql(f"CREATE ROLE {shop.name} LOGIN; GRANT USAGE ON SCHEMA {shop.name} TO {shop.name}")
    shop.sql("INSERT INTO t VALUES (1); ALTER TABLE t ENABLE ROW LEVEL SECURITY")
    mirror = shop.mirror(dsn=f"user={shop.name}")
    for words, remedy in (
        ("ALTER ROLE .* REPLICATION", f"ALTER ROLE {shop.name} REPLICATION"),
        ("GRANT SELECT", f"GRANT SELECT ON t TO {shop.name}"),
        ("row-level security", f"ALTER ROLE {shop.name} BYPASSRLS"),
        ("run as a superuser: CREATE PUBLICATION", None),
    ):
        with pytest.raises(MagnetarError, match=words):
            await mirror.check()
        with pytest.raises(MagnetarError, match=words) as raised:
            await mirror.run(wait=False)
        shop.sql(remedy or str(raised.value).partition("superuser: ")[2])
    assert await mirror.run(wait=False) == 1
    assert [line for line in shop.reports if "may not create an event trigger" in line]
    shop.sql(f"ALTER PUBLICATION {shop.slot} SET (publish = 'insert')")
    with pytest.raises(MagnetarError, match="does not send all changes"):
        await mirror.run(wait=False)


async def test_a_wrong_wal_level_is_one_error(shop):
    with postgres_server() as other, pytest.raises(MagnetarError, match=r"wal_level=replica.*ALTER SYSTEM SET"):
        await PostgresMirror(shop.client, "other", other.dsn, ["t"]).run()


DROP = "SELECT pg_drop_replication_slot('{0}')"
INVALIDATE = [
    "ALTER SYSTEM SET max_slot_wal_keep_size = 0",
    "SELECT pg_reload_conf(), pg_sleep(0.2)",
    *["CREATE TEMP TABLE x (); DROP TABLE x; SELECT pg_switch_wal()", "CHECKPOINT"] * 3,
    "ALTER SYSTEM RESET max_slot_wal_keep_size",
    "SELECT pg_reload_conf()",
]


@pytest.mark.parametrize(
    ("statements", "words"),
    [
        ([DROP], "no longer exists"),
        (INVALIDATE, "was invalidated"),
        ([DROP, "SELECT pg_create_logical_replication_slot('{0}', 'pgoutput')"], "does not continue where"),
    ],
)
async def test_a_lost_slot_is_an_error_until_a_new_snapshot_is_requested(shop, statements, words):
    create(shop)
    await shop.run()
    await shop.released()
    shop.sql("DELETE FROM t WHERE id = 1", *(one.format(shop.slot) for one in statements))
    for _ in range(2):
        with pytest.raises(MagnetarError, match=f"{words}.*--resnapshot"):
            await shop.run()
    assert (await shop.run(resnapshot=True), await shop.is_equal()) == (1, True)


async def test_a_deleted_topic_is_filled_again_and_a_foreign_topic_is_refused(shop):
    create(shop)
    await shop.run()
    await shop.client.admin.topics.delete(shop.topic)
    assert (await shop.run(), await shop.is_equal()) == (2, True)
    await shop.client.admin.topics.delete(shop.topic)
    async with shop.client.producer(shop.topic) as producer:
        await producer.send(b"mine")
    with pytest.raises(MagnetarError, match="may not belong to this mirror"):
        await shop.run()


async def test_a_command_with_the_wrong_database_or_namespace_does_not_disturb_the_mirror(shop):
    create(shop)
    with postgres_server(options=OPTIONS) as other:
        other.execute("CREATE TABLE t (id int PRIMARY KEY)")
        mistaken = PostgresMirror(shop.client, shop.name, other.dsn, ["t"])
        async with shop.running():
            for call in (mistaken.run, mistaken.delete):
                with pytest.raises(MagnetarError, match="belongs to another database"):
                    await call()
            [(lsn,)] = shop.sql("DELETE FROM t RETURNING pg_current_wal_insert_lsn() - '0/0'")[:1]
            await eventually(lambda: shop.slot_lsn() > lsn)
    with pytest.raises(MagnetarError, match="another cluster or namespace"):
        await PostgresMirror(shop.client, shop.name, shop.dsn, ["t"], namespace="other/space").run()


async def test_a_row_that_is_too_large_is_named(shop):
    create(shop)
    await shop.run()
    shop.sql("UPDATE t SET body = repeat('x', 6000000) WHERE id = 2")
    with pytest.raises(MagnetarError, match=r'larger than a message.*key=`{"id":2}`'):
        await shop.run()


async def test_a_second_instance_stands_by_and_a_stopped_mirror_can_be_deleted(shop):
    create(shop)
    async with shop.running():
        second = asyncio.create_task(shop.run())
        await eventually(lambda: "waiting, because another instance of this mirror is running" in shop.reports)
        with pytest.raises(MagnetarError, match="stop it first"):
            await shop.mirror().delete()
    assert await second == 0
    await shop.released()
    await shop.mirror().delete()
    with pytest.raises(MagnetarError, match="no such mirror"):
        await shop.mirror().delete()
    assert await shop.is_equal()
