"""Other engines find each row once, with its type, in what a killed pipeline wrote to lakes.

Spark shares no code with the libraries that write. ClickHouse has a reader of its own for Iceberg; for Delta it has the
kernel that `deltalake` has, too.
"""

import asyncio
import json
import random
import re
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path

import fetching
import pytest

from magnetar.client import connect
from testing.forked_standalone import standalone
from testing.pipeline_process import ANNOUNCED, PipelineProcess
from testing.programs import run
from testing.tables import use_catalogue

PROGRAMS = Path(__file__).parent / "programs"
SPARK = "pyspark==4.1.4"
JAVA_OF_SPARK = "openjdk=21"
"""Iceberg has no runtime for a newer Spark, and this one does not run on Java 25."""
SPARK_JARS = (
    "io.delta:delta-spark_4.1_2.13:4.4.1",
    "org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:1.12.0",
    "org.xerial:sqlite-jdbc:3.50.3.0",
)
CLICKHOUSE = "chdb-core==26.11.1"
ENGINE_S = 300.0

KILLS = 6
ROWS = 50
REPEATED = 10
"""Rows of each round that have the keys of rows before them."""
WRITE_S = 0.3
DELTA, ICEBERG = ("delta_none", "delta_id"), ("iceberg_none", "iceberg_id")
NOON = datetime(2013, 1, 1, 12, tzinfo=UTC)
NOON_US = int(NOON.timestamp()) * 1_000_000

PROGRAM = """
from datetime import datetime

from magnetar.pipelines import Delta, Iceberg, Pipeline
from magnetar.pipelines._runtime import runner

runner.STANDBY_S = 0.2
pipeline = Pipeline("lakes")


def typed(row):
    return {**row, "at": datetime.fromisoformat(row["at"])}


for kind in (Delta, Iceberg):
    for key in (None, "id"):
        table = f"{kind.__name__}_{key}".lower()
        sink = kind(f"FOLDER/{table}" if kind is Delta else f"lake.{table}", key)
        pipeline.each("orders", to=announced(sink), name=table)(typed)
"""


def rows_of(turn):
    """Later ones have a column more."""
    for number in range(turn * (ROWS - REPEATED), turn * (ROWS - REPEATED) + ROWS):
        row = {"id": number, "turn": turn, "name": f"é'{number}", "price": number / 4, "paid": number % 2 == 0}
        row |= {"at": (NOON + timedelta(seconds=number)).isoformat(), "tags": ["a", {"b": number}]}
        yield row | ({"Über uns": "new"} if turn > KILLS // 2 else {})


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    """A folder with the tables, and the rows that were published. Each process is killed within or after a write."""
    folder, moments, published = tmp_path_factory.mktemp("lake"), random.Random(1), []
    file = folder / "lakes.py"
    file.write_text(ANNOUNCED + PROGRAM.replace("FOLDER", str(folder)))

    async def publish(server, rows):
        async with connect(server) as client, client.producer("orders") as producer:
            await producer.send_many([json.dumps(row).encode() for row in rows], keys=[str(row["id"]) for row in rows])

    with pytest.MonkeyPatch.context() as patch, standalone() as server:
        use_catalogue(folder, patch)
        for turn in range(KILLS + 1):
            rows = list(rows_of(turn))
            published += rows
            asyncio.run(publish(server, rows))
            if turn == KILLS:
                break
            running = PipelineProcess(server, file)
            running.wait_for("has written" if turn % 2 else "writes")
            signal.sigtimedwait([], 0 if turn % 2 else moments.uniform(0, WRITE_S))
            running.kill()
        PipelineProcess(server, file, "--no-wait").finish()
        yield folder, published


async def by_clickhouse(folder):
    """An Iceberg table is what the catalogue names: its folder may have more files."""
    from pyiceberg.catalog import load_catalog

    tables = [f"deltaLakeLocal('{folder}/{table}')" for table in DELTA]
    for name in ICEBERG:
        table = load_catalog().load_table(f"lake.{name}")
        place = table.location().removeprefix("file://")
        metadata = Path(table.metadata_location).name
        tables.append(f"icebergLocal('{place}', SETTINGS iceberg_metadata_file_path = 'metadata/{metadata}')")
    # It reads nothing outside of the folder in which it runs.
    command = ("env", "-C", folder, fetching.python("clickhouse", (CLICKHOUSE,)), PROGRAMS / "clickhouse_read.py")
    return await run(*command, *tables, timeout_s=ENGINE_S, TZ="Asia/Tokyo")


async def by_spark(folder):
    tables = [*(f"delta.`{folder}/{table}`" for table in DELTA), *(f"`default`.lake.{table}" for table in ICEBERG)]
    command = (fetching.python("spark-4.1", (SPARK,)), PROGRAMS / "spark_read.py", fetching.jars(*SPARK_JARS))
    java_home = fetching.conda_java(JAVA_OF_SPARK).resolve().parents[1]
    environment = {"SPARK_LOCAL_IP": "127.0.0.1", "TZ": "Asia/Tokyo", "JAVA_HOME": str(java_home)}
    return await run(*command, f"sqlite:{folder}/catalogue.db", *tables, timeout_s=ENGINE_S, **environment)


@pytest.mark.parametrize(
    ("read", "types"),
    [
        (by_clickhouse, ("Int64", "String", "Float64", "Bool", "DateTime64(6)")),
        (by_spark, ("bigint", "string", "double", "boolean", "timestamp")),
    ],
)
async def test_each_row_is_there_once_with_its_types(lake, read, types):
    folder, published = lake
    integer, text, double, boolean, time = types
    columns = {"id": integer, "turn": integer, "name": text, "price": double, "paid": boolean, "at": time, "tags": text}
    newest = {row["id"]: row for row in published}
    printed = json.loads(await read(folder))
    for table, (found_types, rows) in zip((*DELTA, *ICEBERG), printed, strict=True):
        assert {name: as_plain(kind) for name, kind in found_types.items()} == columns | {"Über uns": text}, table
        expected = list(newest.values()) if table.endswith("_id") else published
        assert sorted(map(as_published, rows), key=in_order) == sorted(expected, key=in_order), table


def as_plain(kind):
    """ClickHouse also says that a column may be NULL, and names the time zone in one table."""
    return re.sub(r"Nullable\((.*)\)", r"\1", kind).replace(", 'UTC'", "")


def as_published(row):
    at = NOON + timedelta(microseconds=int(row["at"]) - NOON_US)
    given = {name: value for name, value in row.items() if value is not None}
    return given | {"at": at.isoformat(), "tags": json.loads(row["tags"])}


def in_order(row):
    return row["id"], row["turn"]
