"""Debezium, in Kafka Connect: changes of a PostgreSQL table as records, and as another table again.

Needs Debian's `postgresql` and `make postgresql`.
"""

import asyncio
import json
import os
import re
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
from aiokafka import AIOKafkaConsumer
from docs.manual import ROOT, blocks_of

from magnetar.client import LATEST, MagnetarError
from magnetar.pipelines import Pipeline, Postgres
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import delete_pipeline
from testing.connect_worker import ConnectWorker, connect_worker, until
from testing.killed_standalone import KilledStandalone
from testing.ports import free_port
from testing.postgres_server import NEWEST, PROGRAMS, PostgresServer, postgres_server

CONNECTOR = "io.debezium:debezium-connector-postgres:3.7.1.Final"
SOURCE = "io.debezium.connector.postgresql.PostgresConnector"
SINK_PACKAGE = "io.debezium:debezium-connector-jdbc:3.2.0.Final"
SINK = "io.debezium.connector.jdbc.JdbcSinkConnector"
CONVERTER = "org.apache.kafka.connect.json.JsonConverter"


async def changes(bootstrap: str, topic: str, count: int) -> list[tuple[str, str | None]]:
    """The operation and the name after each; a tombstone has neither."""
    async with AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, auto_offset_reset="earliest") as consumer:
        async with asyncio.timeout(300):
            found = [await consumer.getone() for _ in range(count)]
    values = [json.loads(record.value)["payload"] if record.value else {"op": "", "after": None} for record in found]
    return [(value["op"], value["after"] and value["after"]["name"]) for value in values]


def sink(topic: str, database: PostgresServer) -> dict[str, object]:
    """Settings of the connector that makes the table `copies` like `items`."""
    return {
        "topics": f"{topic}.public.items",
        "connection.url": f"jdbc:postgresql://127.0.0.1:{database.port}/postgres",
        "connection.username": "postgres",
        "connection.password": "none",
        "insert.mode": "upsert",
        "delete.enabled": "true",
        "primary.key.mode": "record_key",
        "schema.evolution": "basic",
        "collection.name.format": "copies",
    }


def copy(bootstrap: str, topic: str, database: PostgresServer, folder: Path) -> None:
    """Until the table `copies` is as the source is."""
    with connect_worker(bootstrap, f"{topic}-sink", folder, SINK_PACKAGE, CONVERTER) as worker:
        worker.put("copies", SINK, sink(topic, database))
        until(lambda: "copies" in database.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'"))
        until(lambda: database.execute("SELECT id, name FROM copies") == "3|c\n")


def source(topic: str) -> dict[str, object]:
    """Settings of the connector that publishes the changes of the table `items`."""
    return {
        "database.hostname": "127.0.0.1",
        "database.user": "postgres",
        "database.dbname": "postgres",
        "plugin.name": "pgoutput",
        "topic.prefix": topic,
        "table.include.list": "public.items",
    }


async def test_changes_of_a_table_arrive_once_also_past_a_restart(bootstrap, topic, tmp_path):
    settings = source(topic)

    def capture(number: int, count: int) -> list[tuple[str, str | None]]:
        with connect_worker(bootstrap, topic, tmp_path / f"worker{number}", CONNECTOR, CONVERTER) as worker:
            worker.put("items", SOURCE, settings | {"database.port": database.port})
            return asyncio.run_coroutine_threadsafe(changes(bootstrap, f"{topic}.public.items", count), loop).result()

    loop = asyncio.get_running_loop()
    port = free_port()
    with postgres_server(port, "-c wal_level=logical") as database:
        table = "CREATE TABLE items (id int PRIMARY KEY, name text)"
        await asyncio.to_thread(database.execute, table, "INSERT INTO items VALUES (1, 'a'), (2, 'b')")
        assert await asyncio.to_thread(capture, 0, 2) == [("r", "a"), ("r", "b")]
        more = (
            "INSERT INTO items VALUES (3, 'c')",
            "UPDATE items SET name = 'd' WHERE id = 1",
            "DELETE FROM items WHERE id < 3",
        )
        await asyncio.to_thread(database.execute, *more)
        found = await asyncio.to_thread(capture, 1, 8)
        await asyncio.to_thread(copy, bootstrap, topic, database, tmp_path / "sink")
    deleted = [("d", None), ("", None)] * 2
    assert found == [("r", "a"), ("r", "b"), ("c", "c"), ("u", "d"), *deleted]


def block_of_the_manual(word: str) -> str:
    pages = ("docs/pipelines/debezium.md", "docs/reference/debezium.md")
    [block] = [block.text for page in pages for block in blocks_of(ROOT / page) if word in block.text]
    return block


def prepare(database: PostgresServer, topic: str) -> dict[str, object]:
    """Runs the manual's commands for the database. Returns the settings of its connector."""
    database.execute("CREATE ROLE shop LOGIN REPLICATION IN ROLE pg_read_all_data")
    commands = block_of_the_manual("debezium.sql").replace("-q shop", '-q "$DSN"')
    subprocess.run(["sh", "-c", commands], check=True, cwd=ROOT, env=os.environ | {"DSN": database.dsn})
    file = ROOT / block_of_the_manual("connectors/items").partition("-d @")[2].strip()
    shown = json.loads(file.read_text().replace('"shop', f'"{topic}')) | source(topic)
    return shown | {"database.user": "shop", "database.port": database.port, "heartbeat.interval.ms": 1000}


ONCE = {"exactly.once.source.support": "enabled"}
ITEMS = """CREATE TYPE size AS (width int, height int); CREATE TYPE mood AS ENUM ('ok');
CREATE TABLE visits AS SELECT 1 AS n;
CREATE TABLE items (
    id int PRIMARY KEY, name text, state text DEFAULT 'new', price numeric(38,18), ratio numeric, story text,
    day date, seen timestamp, paid timestamptz, opens time, photo bytea, big bigint, code uuid, details jsonb,
    wait interval, size size, mood mood, tags text[], host inet, share float8
) PARTITION BY RANGE (id);
CREATE TABLE all_items PARTITION OF items DEFAULT"""
FULL_ROW = """INSERT INTO items VALUES (
    {}, 'a', NULL, 12345678901234567890.123456789012345678, 0.10,
    (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 1000) AS n),
    '2026-01-02', '2026-01-02 03:04:05.678901', '2026-01-02 03:04:05.678901+05', '10:00:00.5', '\\x00ff',
    9007199254740993, gen_random_uuid(), '{{"a": [1, null]}}',
    '1 mon -2 days 2.000001 seconds', '(3,4)', 'ok', '{{a,NULL}}', '127.0.0.1/8', 0.30000000000000004
)"""


async def test_a_pipeline_sees_and_copies_the_rows_that_a_table_has_now(bootstrap, native, topic, tmp_path):
    """The connector and the copying pipeline are those of the manual."""
    port = free_port()
    items = f"{topic}.public.items"

    async def change(statement: str, key: str | None, text: bytes) -> None:
        """Waits until the topic has a message with this key and text."""
        await asyncio.to_thread(database.execute, statement)
        async with asyncio.timeout(300), native.reader(items) as reader:
            async for one in reader:
                if one.key == key and text in one.payload:
                    return

    async def check_copy() -> None:
        await PipelineRun(native, names["pipeline"], wait=False).run()
        copied = await asyncio.to_thread(database.execute, "SELECT * FROM copies ORDER BY id")
        assert copied == await asyncio.to_thread(database.execute, "SELECT * FROM items ORDER BY id")
        assert len(copied.splitlines()) == 3

    await native.admin.topics.create(items, partitions=1)
    with postgres_server(port, "-c wal_level=logical") as database, ExitStack() as stack:
        database.execute(ITEMS, FULL_ROW.format(1), "INSERT INTO items VALUES (2, 'b')")
        settings = prepare(database, topic)
        program = block_of_the_manual("copy-items").replace("shop.public.items", items)
        program = program.replace("SELECT *", "SELECT * REPLACE (decode(unhex(size)) AS size)")
        exec(program.replace("dbname=reports", database.dsn), names := {})
        worker = stack.enter_context(connect_worker(bootstrap, topic, tmp_path / "worker", CONNECTOR, CONVERTER, ONCE))
        await asyncio.to_thread(worker.put, "items", SOURCE, settings)
        await change("CREATE TABLE copies (LIKE items INCLUDING ALL)", '{"id":2}', b"")
        database.execute("UPDATE visits SET n = 2")  # This would fail if the table were published.
        database.execute("UPDATE items SET name = 'c' WHERE id = 1", "DELETE FROM items WHERE id = 2")
        database.execute(FULL_ROW.format(3), "SELECT pg_logical_emit_message(true, 'other', 'program')")
        await change("INSERT INTO items (id) VALUES (4)", '{"id":4}', b"")
        await check_copy()
        await change("ALTER TABLE items ADD stock int DEFAULT 7", '{"id":4}', b"stock")
        await check_copy()
        await check_join(native, topic, items)
        await change("TRUNCATE items", None, b"null")
        with pytest.raises(MagnetarError, match="was truncated"):
            await check_copy()
        database.execute("ALTER TABLE items DROP CONSTRAINT items_pkey", "INSERT INTO items VALUES (5)")
        await change("UPDATE items SET name = 'keyless'", None, b"keyless")
        worker.kill()


def test_the_jdbc_sink_of_the_manual_copies_a_topic_with_notices(tmp_path):
    def is_copied() -> bool:
        return database.execute("TABLE copies ORDER BY id") == database.execute("TABLE items ORDER BY id")

    with (
        KilledStandalone(tmp_path / "data", kafka=True) as server,
        postgres_server(free_port(), "-c wal_level=logical") as database,
        connect_worker(server.bootstrap, "source", tmp_path / "source", CONNECTOR, CONVERTER, ONCE) as reading,
        connect_worker(server.bootstrap, "sink", tmp_path / "sink", SINK_PACKAGE, CONVERTER) as writing,
    ):
        # The sink cannot decode a composite value. Its older Jackson shares our class path, and then fails on a float.
        database.execute(ITEMS, FULL_ROW.format(1), FULL_ROW.format(2), "ALTER TABLE items DROP size, DROP share")
        database.execute("CREATE TABLE copies (LIKE items INCLUDING ALL)")
        schemas = {f"{part}.converter.schemas.enable": "true" for part in ("key", "value")}
        reading.put("items", SOURCE, prepare(database, "shop") | schemas | {"binary.handling.mode": "bytes"})
        block = block_of_the_manual(SINK).replace("localhost/reports", f"127.0.0.1:{database.port}/postgres")
        writing.put("copies", SINK, json.loads(block.split("'")[-2]) | {"connection.username": "postgres"})
        until(is_copied)
        database.execute("SELECT debezium.heartbeat()", "UPDATE items SET name = 'b'", "DELETE FROM items WHERE id = 2")
        database.execute("SELECT debezium.heartbeat()", "INSERT INTO items (id) VALUES (3)")
        until(is_copied)
        reading.kill()
        writing.kill()


class Copies:
    """A pipeline for each table of a database, which copies it to another database."""

    def __init__(self, native, prefix: str, source: PostgresServer, target: PostgresServer) -> None:
        self.native, self.prefix, self.source, self.target = native, prefix, source, target

    def topic(self, table: str) -> str:
        return f"{self.prefix}.public.{re.sub('[^a-zA-Z]', '_', table)}"

    async def add(self, table: str) -> None:
        await self.native.admin.topics.create(self.topic(table), partitions=1)
        self.target.execute(f'CREATE TABLE "{table}" (id int PRIMARY KEY, n int)')
        create = f'CREATE TABLE "{table}" (id int PRIMARY KEY, n int)'
        if table.startswith("parts"):
            create += f" PARTITION BY LIST (id); CREATE TABLE {table}_1 PARTITION OF {table} FOR VALUES IN (1)"
        self.source.execute(create, f'INSERT INTO "{table}" VALUES (1, 1)')

    async def run(self, table: str) -> str:
        """Returns the rows of the copy."""
        pipeline = Pipeline(self.topic(table).replace(".", "-"))
        pipeline.stream(self.topic(table), name="t", columns={"id": "BIGINT", "n": "BIGINT"})
        pipeline.sql("SELECT id, n FROM t", to=Postgres(self.target.dsn, table, key="id"), name="copy")
        await PipelineRun(self.native, pipeline, wait=False).run()
        return self.target.execute(f'TABLE "{table}" ORDER BY id')

    async def run_until(self, table: str, holds: Callable[[str], bool]) -> None:
        async with asyncio.timeout(300):
            while True:
                if holds(await self.run(table)):
                    return
                await asyncio.sleep(0.5)

    async def follows(self, table: str) -> None:
        await self.run_until(table, lambda rows: rows == self.source.execute(f'TABLE "{table}" ORDER BY id'))

    async def stops(self, table: str, words: str) -> None:
        """Waits until the pipeline stops, and checks that it has not changed the copy."""
        before = self.target.execute(f'TABLE "{table}" ORDER BY id')
        with pytest.raises(MagnetarError, match=words):
            await self.run_until(table, lambda rows: rows != before)
        assert self.target.execute(f'TABLE "{table}" ORDER BY id') == before


ODD = "Odd, näme"
FOLLOWED = {
    "parts_attached": "CREATE TABLE more (LIKE parts_attached); INSERT INTO more VALUES (2, 2); "
    "ALTER TABLE parts_attached ATTACH PARTITION more DEFAULT",
    ODD: f'ALTER TABLE "{ODD}" ALTER n TYPE int USING 7',
    "a+(b)[c]``": 'ALTER TABLE "a+(b)[c]``" ALTER n TYPE int USING 7',
    "items": "ALTER TABLE items ALTER id TYPE bigint; UPDATE items SET n = 2",
}
STOPPED = {
    "parts_emptied": ("TRUNCATE parts_emptied_1; INSERT INTO parts_emptied VALUES (1, 2)", "was truncated"),
    "parts_dropped": ("DROP TABLE parts_dropped_1", "detached or dropped"),
    "swapped": ("ALTER TABLE swapped RENAME TO old; CREATE TABLE swapped (LIKE old INCLUDING ALL)", "renamed"),
    "hidden": ("ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, ALTER n TYPE int USING 7", "failed repeatedly"),
    "gone": ("ALTER PUBLICATION dbz_publication DROP TABLE gone; UPDATE gone SET n = 3", "no longer sends"),
}


@pytest.mark.parametrize("programs", [PROGRAMS, NEWEST], ids=["debian", "newest"])
async def test_copies_follow_or_stop(bootstrap, native, tmp_path, programs):
    prefix, logical = f"shop{free_port()}", "-c wal_level=logical"
    with (
        postgres_server(free_port(), logical, programs) as database,
        postgres_server() as target,
        connect_worker(bootstrap, prefix, tmp_path / "worker", CONNECTOR, CONVERTER, ONCE) as worker,
    ):
        copies, tables = Copies(native, prefix, database, target), [*FOLLOWED, *STOPPED, "raced"]
        for table in tables:
            await copies.add(table)
        settings = prepare(database, prefix) | {"table.include.list": "public[.][^0-9]+"}
        database.execute(*(f"""SELECT debezium.snapshot('"{table}"')""" for table in tables))
        await asyncio.to_thread(worker.put, "first", SOURCE, settings)
        for table in tables:
            await copies.follows(table)
        database.execute(*FOLLOWED.values(), *(statement for statement, _ in STOPPED.values()))
        for table in FOLLOWED:
            await copies.follows(table)
        for table, (_, words) in STOPPED.items():
            await copies.stops(table, words)

        unread = "SELECT name FROM debezium.requests WHERE NOT is_read UNION SELECT name FROM debezium.stops"
        await asyncio.to_thread(until, lambda: "a+(b)" not in database.execute(unread))

        # The signal precedes the notice, so the snapshot would read the new keys before Debezium has seen the notice.
        database.execute("SELECT debezium.signal('public.raced', 0); ALTER TABLE raced ALTER id TYPE int USING id + 1")
        await copies.stops("raced", "new key values")

        # A snapshot has locked the table and needs a partition, while a migration does the opposite.
        with psycopg.connect(database.dsn) as migration:
            migration.execute("LOCK parts_attached_1")
            database.execute("SELECT debezium.signal('public.parts_attached', 0)")
            await asyncio.to_thread(
                until, lambda: 'LOCK TABLE "public"."parts' in (database.folder / "log").read_text()
            )
            migration.execute("ALTER TABLE parts_attached ALTER n TYPE int USING 9")
        await copies.follows("parts_attached")

        await delete_pipeline(native, copies.topic("gone").replace(".", "-"))
        await native.admin.topics.delete(copies.topic("gone"))
        database.execute("SELECT debezium.snapshot('gone')")
        await copies.follows("gone")

        # The disk is copied with its slot. The restart stops nothing, whereas the return to that copy does.
        data, disk = database.folder / "data", database.folder / "disk"
        database.stop()
        await asyncio.to_thread(subprocess.run, ["cp", "-a", data, disk], check=True)
        database.start(logical)
        database.execute("SELECT pg_switch_wal()", "UPDATE items SET n = 3")
        await copies.follows("items")
        database.stop()
        data.rename(database.folder / "lost")
        disk.rename(data)
        database.start(logical)
        await copies.stops("items", "restored or replaced")

        database.execute("DROP TABLE hidden")
        await copies.add("later")
        database.execute("SELECT debezium.snapshot('later')")
        await copies.follows("later")
        await asyncio.to_thread(worker.delete, "first")
        await asyncio.to_thread(until, lambda: not database.execute("TABLE pg_stat_replication"))
        database.execute("SELECT pg_drop_replication_slot('debezium')", "UPDATE later SET id = 2")
        await asyncio.to_thread(worker.put, "second", SOURCE, settings)
        await copies.stops("later", "started over")
        worker.kill()


async def check_join(native, topic: str, items: str) -> None:
    async with native.producer(f"{topic}-sales") as producer:
        await producer.send_many([b'{"id": 1}', b'{"id": 2}'])
    pipeline = Pipeline(topic)
    pipeline.table(items, name="items")
    pipeline.stream(f"{topic}-sales", name="sales")
    pipeline.sql("SELECT id, name FROM sales LEFT JOIN items USING (id)", to=f"{topic}-named")
    await PipelineRun(native, pipeline, wait=False).run()
    async with native.reader(f"{topic}-named", stop=LATEST) as reader:
        assert [json.loads(one.payload) async for one in reader] == [{"id": 1, "name": "c"}, {"id": 2, "name": None}]


def test_two_tables_become_equal_though_the_server_and_both_workers_are_killed(tmp_path):
    """Changes that come again after a crash change nothing. Some are made while a process is away."""

    def change(turn: int) -> None:
        ids = range(100 * turn, 100 * turn + 100)
        database.execute(
            *(f"INSERT INTO items VALUES ({number}, 'new')" for number in ids),
            f"UPDATE items SET name = 'turn {turn}' WHERE id % 5 = {turn}",
            f"DELETE FROM items WHERE id % 10 = {turn}",
        )

    def is_copied() -> bool:
        tables = database.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        return "copies" in tables and database.execute(rows.format("copies")) == database.execute(rows.format("items"))

    def start(name: str, package: str, turn: int) -> ConnectWorker:
        folder = tmp_path / f"{name}{turn}"
        return running.enter_context(connect_worker(server.bootstrap, name, folder, package, CONVERTER))

    rows, port = "SELECT id, name FROM {} ORDER BY id", free_port()
    with (
        KilledStandalone(tmp_path / "data", kafka=True) as server,
        postgres_server(port, "-c wal_level=logical") as database,
        ExitStack() as running,
    ):
        database.execute("CREATE TABLE items (id int PRIMARY KEY, name text)")
        change(0)
        reading, writing = start("source", CONNECTOR, 0), start("sink", SINK_PACKAGE, 0)
        reading.put("items", SOURCE, source("shop") | {"database.port": port})
        writing.put("copies", SINK, sink("shop", database))
        until(is_copied)
        change(1)
        server.kill()
        change(2)
        server.start()
        until(is_copied)
        change(3)
        reading.kill()
        writing.kill()
        change(4)
        start("source", CONNECTOR, 1)
        start("sink", SINK_PACKAGE, 1)
        until(is_copied)
