"""Spark and Flink read the same values as a local query. Run with `make suite NAME=spark-flink`."""

import json
import re
from pathlib import Path

import fetching
import pytest

from magnetar.client import Schema
from magnetar.pipelines import PostgresMirror
from magnetar.pipelines._tools.engine_topic import describe_topic
from magnetar.pipelines._tools.flink_table import flink_table
from testing.engine_topics import check_rows, local_rows, publish_avro, publish_plain, publish_typed, record, send
from testing.engines import FLINK_SQL, RUN_S, SPARK, submitting
from testing.open_transaction import publish_aborted
from testing.postgres_server import postgres_server
from testing.programs import run

PROGRAMS = Path(__file__).parent / "programs"
QUICK_START = {"JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}
MIRRORED = "shop.public.items"
ITEMS = r"""
    CREATE TABLE items (
        id bigint PRIMARY KEY, name text, price numeric(30,2), share numeric, weight float8, sold bool, day date,
        opens time, seen timestamptz, made timestamp, data bytea, sizes int[], notes jsonb, term interval
    );
    INSERT INTO items (id) VALUES (1), (2), (3);
    INSERT INTO items VALUES (
        9223372036854775807, 'é"😀', 1234567890123456789012.99, 0.123456789012, '-Infinity', true, '1500-03-01',
        '09:00:00.000001', '2025-05-01 12:00:00.123456+02', '1969-01-01 00:00:00.5', '\x00ff', '{1,NULL}',
        '{"a": [1.50]}', '9 days'
    )"""

INFERRED = {"id": 1, "at": "2025-05-01T12:00:00Z", "ok": True, "a": {"b c": 0.5, "s": "x"}, "items": [{"n": [1]}]}
UNFIT = {
    "fine": ({"id": 1e-19}, "1e-19"),
    "listed": ({"items": [{}, {"n": [1, None, 1e-19]}]}, "1e-19"),
    "long": ({"a": {"b c": 2**53 + 1}}, str(2**53 + 1)),
}


@pytest.fixture
async def topics(native):
    await publish_plain(native)
    async with native.producer("plain") as producer:
        await publish_aborted(native, producer, b'{"id": -1}')
        await producer.send(b'{"id": -2}')
    await publish_avro(native)
    await publish_typed(native)
    with postgres_server(options="-c wal_level=logical") as postgres:
        for change in (ITEMS, "DELETE FROM items WHERE id = 2; UPDATE items SET weight = 0.1 WHERE id = 3"):
            postgres.execute(change)
            await PostgresMirror(native, "shop", postgres.dsn, ["items"]).run(wait=False)
    return ["plain", "avro", "typed", MIRRORED]


async def test_spark_reads_the_values_of_a_local_query(broker, bootstrap, native, topics):
    early = {"id": 10**20, "a.b": 0.5, "items": [{"n": 10**20}]}
    unfit = [{"id": 1, "new": 1}, {"items": [{"new": 1}]}, {"id": 19.99}, {"items": [{"n": 0.5}]}, {"a.b": 2**53 + 1}]
    unfit += [{"id": 1e-19}, {"a.b": 10**20 + 1}]
    await send(native, "early", [early])
    await send(native, "late", [early, {"id": 2, "new": None, "a.b": 2**60}, *unfit])
    python = fetching.python("spark", (SPARK, "pandas==2.3.*"))
    environment = submitting(broker.address) | QUICK_START | {"PYSPARK_PYTHON": str(python)}
    printed = await run(python, PROGRAMS / "spark_rows.py", bootstrap, *topics, "late", timeout_s=RUN_S, **environment)
    *found, late = map(json.loads, printed.splitlines())
    assert [row["_payload"] for row in late] == [None, None, *map(json.dumps, unfit)]
    assert (late[2]["id"], late[4]["id"], late[5]["items"], late[6]["a.b"]) == ("1", None, None, None)
    for topic, rows in zip(topics, found, strict=True):
        assert not any(row["_payload"] for row in rows)
        newest = {row["_key"] or at: row for at, row in enumerate(rows)}.values()
        wanted = await local_rows(broker.address, topic, by_key=topic == MIRRORED)
        check_rows([row for row in newest if not row.get("_deleted")], wanted)


async def flink_outcomes(tmp_path, names):
    """Returns the rows or the error for each of these files with the definition of a table."""
    jars = (
        f"{fetching.jars(*FLINK_SQL)}/*:{fetching.jars('org.apache.flink:flink-sql-avro-confluent-registry:2.2.0')}/*"
    )
    opened = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "util")]
    files = [tmp_path / name for name in names]
    command = ("java", "-Xmx900m", *opened, "-cp", jars, PROGRAMS / "FlinkRows.java", *files)
    (tmp_path / "output").write_text(printed := await run(*command, timeout_s=RUN_S, **QUICK_START))
    return [*map(json.loads, printed.splitlines())]


async def test_flink_reads_the_values_of_a_local_query_or_fails(
    broker, bootstrap, schema_registry, native, topics, tmp_path
):
    await send(native, "declared", [{"id": 1}])
    for topic in ("inferred", *UNFIT):
        await send(native, topic, [INFERRED, {"id": 2, "at": INFERRED["at"], "a": {}, "items": [{"n": []}, None]}])
    topics = [*topics, "inferred"]
    for topic in (*topics, "declared", *UNFIT):
        described = await describe_topic(native, topic, {"id": "BIGINT"} if topic == "declared" else None)
        time = {"typed": "seen", "avro": "made", "inferred": "at"}.get(topic)
        (tmp_path / topic).write_text(flink_table(described, time, bootstrap, schema_registry))
    async with native.producer("declared") as producer:  # The id of this schema has a brace and is not UTF-8.
        await producer.send(b'\0\0\0{\xc3{"id": 19.99}')
    await send(native, "plain", [{"id": -3, "count": 0.25}])  # The table was defined before this fraction arrived.
    for topic, (row, _) in UNFIT.items():
        await send(native, topic, [row])
    for topic in ("plain", "avro", "typed"):
        async with native.producer(topic) as producer:
            await producer.delete("deleted")
    windows = "SELECT COUNT(*) AS n FROM TUMBLE(TABLE typed, DESCRIPTOR(seen), INTERVAL '1' DAY)"
    (tmp_path / "counted").write_text(f"CREATE VIEW counted AS {windows} GROUP BY window_start, window_end")
    windows = "SELECT SUM(id) AS n FROM TUMBLE(TABLE inferred, DESCRIPTOR(`at`), INTERVAL '1' DAY)"
    (tmp_path / "summed").write_text(f"CREATE VIEW summed AS {windows} GROUP BY window_start, window_end")
    outcomes = await flink_outcomes(tmp_path, [*topics, "counted", "summed", "declared", *UNFIT])
    *found, counted, summed, failure = outcomes[: -len(UNFIT)]
    for topic, rows in zip(topics, found, strict=True):
        check_rows(rows, await local_rows(broker.address, topic, by_key=topic == MIRRORED))
    assert counted == [{"n": "4"}]
    assert "value does not fit its column: 19.99" in failure
    assert [float(row["n"]) for row in summed] == [3]
    for (_, text), outcome in zip(UNFIT.values(), outcomes[-len(UNFIT) :], strict=True):
        assert f"value does not fit its column: {text}" in outcome


async def test_flink_fails_on_a_field_that_its_table_does_not_declare(bootstrap, schema_registry, native, tmp_path):
    async def define(topic, **options):
        described = await describe_topic(native, topic)
        (tmp_path / topic).write_text(flink_table(described, None, bootstrap, schema_registry, **options))

    first = {"id": 1, "é (x)": {"n": 1}}
    later = {
        "same": [{"id": 2}, {"é (x)": None}, {"é (x)": {}}],
        "top": [{"added": 1}],
        "inner": [{"é (x)": {"added": 1}}],
    }
    for topic, rows in later.items():
        await send(native, topic, [first])
        await define(topic, checks_fields=True)
        await send(native, topic, rows)
    await send(native, "wider", [{"id": 1}], Schema.avro(json.dumps(record("Row", id="long"))))
    await define("wider")
    wider = record("Row", {"name": "added", "type": "long", "default": 0}, id="long")
    await send(native, "wider", [{"id": 2}], Schema.avro(json.dumps(wider)))
    with postgres_server(options="-c wal_level=logical") as postgres:
        mirror = PostgresMirror(native, "shop", postgres.dsn, ["a", "b"])
        for name in "ab":
            postgres.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, n int); INSERT INTO {name} VALUES (1, 5)")
        await mirror.run(wait=False)
        await define("shop.public.b")
        postgres.execute("ALTER TABLE a RENAME n TO added; ALTER TABLE b RENAME n TO added")
        await mirror.run(wait=False)
        await define("shop.public.a")
    [renamed], same, *failures = await flink_outcomes(tmp_path, ["shop.public.a", *later, "wider", "shop.public.b"])
    assert (renamed["added"], len(same)) == ("5", 4)
    for failure in failures:
        assert re.search("the table does not declare.*added", str(failure)), failure
