"""Generated Arrow tables pass through each sink, and its own library reads them back unchanged."""

import asyncio
import json
import math
from datetime import UTC, date, datetime, time
from decimal import Decimal
from itertools import count
from uuid import UUID

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import connect
from magnetar.pipelines import Delta, DuckDB, Iceberg, Parquet, Pipeline, Postgres
from magnetar.pipelines._runtime import instance
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines.sinks import JSON_TYPE
from magnetar.pipelines.sinks.column_types import storage_type, type_of
from testing import typed_rows
from testing.forked_standalone import standalone
from testing.schema_values import examples
from testing.tables import use_catalogue

KEYED = ["duckdb", "delta", "iceberg", pytest.param("postgres", marks=pytest.mark.system)]
NUMBERS = count()


def decimals(digits, scale):
    return st.integers(1 - 10**digits, 10**digits - 1).map(lambda number: Decimal(f"{number}e-{scale}"))


TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=5)
DOCUMENTS = st.recursive(st.integers() | TEXT, lambda inner: st.lists(inner, max_size=2), max_leaves=3)
KEYS = [
    (pa.int64(), st.integers(-(2**63), 2**63 - 1)),
    (pa.string(), TEXT),
    (pa.uint64(), st.integers(0, 2**64 - 1)),
    (pa.decimal128(38, 18), decimals(38, 18)),
    (pa.decimal128(5, 2), decimals(5, 2)),
    (pa.bool_(), st.booleans()),
    (pa.binary(), st.binary(max_size=5)),
    (pa.date32(), st.dates()),
    (pa.time64("us"), st.times()),
    (pa.timestamp("us"), st.datetimes()),
    (pa.timestamp("us", "UTC"), st.datetimes(timezones=st.just(UTC))),
    (pa.uuid(), st.uuids().map(lambda value: value.bytes)),
]
SCALARS = [
    *KEYS,
    (pa.int8(), st.integers(-128, 127)),
    (pa.float64(), st.floats()),
    (pa.json_(), DOCUMENTS.map(json.dumps)),
]
NAMES = ["id", "Order Id", 'a"b', "a.b", "é%s", "select", "a`b", "$1"]


def list_of(item):
    return pa.list_(item[0]), st.lists(item[1] | st.none(), max_size=2)


def map_of(item):
    pairs = st.dictionaries(TEXT, item[1] | st.none(), max_size=2).map(lambda found: list(found.items()))
    return pa.map_(pa.string(), item[0]), pairs


def struct_of(parts):
    named = dict(zip(("a", "B c"), parts, strict=False))
    values = st.fixed_dictionaries({name: one | st.none() for name, (_, one) in named.items()})
    return pa.struct({name: type for name, (type, _) in named.items()}), values


TYPES = st.recursive(
    st.sampled_from(SCALARS),
    lambda inner: inner.map(list_of) | inner.map(map_of) | st.lists(inner, min_size=1, max_size=2).map(struct_of),
    max_leaves=3,
)


def table_of(types, rows):
    columns, fields = [], []
    for name, type in types.items():
        column = pa.array([row.get(name) for row in rows], storage_type(type))
        columns.append(column if type == pa.json_() else column.cast(type))
        fields.append(pa.field(name, columns[-1].type, metadata=JSON_TYPE if type == pa.json_() else None))
    return pa.table(columns, schema=pa.schema(fields))


def exact(document):
    """Converts the floats of a JSON value to decimals, as which PostgreSQL stores them."""
    if isinstance(document, dict):
        return {name: exact(one) for name, one in document.items()}
    if isinstance(document, list):
        return list(map(exact, document))
    return Decimal(repr(document)) if isinstance(document, float) else document


def comparable(type, value, *, is_parsed=False):
    """Converts a generated or stored value to one form. `is_parsed`: PostgreSQL's client has parsed the JSON."""
    if value is None:
        return None
    if pa.types.is_list(type):
        return [comparable(type.value_type, one, is_parsed=is_parsed) for one in value]
    if pa.types.is_map(type):
        return {key: comparable(type.item_type, one, is_parsed=is_parsed) for key, one in dict(value).items()}
    if pa.types.is_struct(type):
        return {one.name: comparable(one.type, value[one.name], is_parsed=is_parsed) for one in type}
    if type == pa.json_():
        return exact(value if is_parsed else json.loads(value))
    if type == pa.float64():
        return "NaN" if math.isnan(float(value)) else float(value)
    if type == pa.uuid():
        return UUID(bytes=value) if isinstance(value, bytes) else UUID(str(value))
    if type == pa.timestamp("us") and isinstance(value, str):
        value = value.removesuffix("Z")
    parsers = {"binary": bytes.fromhex, "date32": date.fromisoformat, "time64": time.fromisoformat}
    parse = (parsers | {"timestamp": datetime.fromisoformat}).get(str(type).partition("[")[0])
    return parse(value) if parse and isinstance(value, str) else value


@pytest.fixture
def new_table(request, tmp_path, monkeypatch):
    """Returns a function that returns the sink of a new table, and a function that reads the table."""
    kind = request.param
    dsn = request.getfixturevalue("postgres").dsn if kind == "postgres" else ""
    use_catalogue(tmp_path, monkeypatch)

    def read(name):
        if kind == "duckdb":
            with duckdb.connect(str(tmp_path / f"{name}.duckdb")) as database:
                return database.sql("FROM t").to_arrow_table().to_pylist()
        if kind == "delta":
            from deltalake import DeltaTable, QueryBuilder

            found = QueryBuilder().register("t", DeltaTable(tmp_path / name)).execute("SELECT * FROM t")
            return pa.table(found.read_all()).to_pylist()
        if kind == "iceberg":
            from pyiceberg.catalog import load_catalog

            scan = load_catalog().load_table(f"shop.{name}").scan()
            # pyiceberg cannot build an empty Arrow table that has a nested UUID.
            return scan.to_arrow().to_pylist() if list(scan.plan_files()) else []
        if kind == "postgres":
            import psycopg

            with psycopg.connect(dsn, row_factory=psycopg.rows.dict_row) as database:
                psycopg.types.json.set_json_loads(lambda text: json.loads(text, parse_float=Decimal), database)
                return database.execute(f"SELECT * FROM {name}").fetchall()
        return pq.read_table(tmp_path / name).to_pylist()

    def new(key=None):
        name = f"t{next(NUMBERS)}"
        sinks = {
            "duckdb": lambda: DuckDB(tmp_path / f"{name}.duckdb", "t", key),
            "delta": lambda: Delta(str(tmp_path / name), key),
            "iceberg": lambda: Iceberg(f"shop.{name}", key),
            "postgres": lambda: Postgres(dsn, name, key),
            "parquet": lambda: Parquet(tmp_path / name),
        }
        return sinks[kind](), lambda: read(name)

    return new


def assert_stored(sink, stored, types, rows):
    def ordered(rows, is_parsed):
        found = [comparable(pa.struct(types), row, is_parsed=is_parsed) for row in rows]
        return sorted(found, key=lambda row: row["n"])

    assert ordered(stored, isinstance(sink, Postgres)) == ordered(rows, False)


@pytest.mark.parametrize("new_table", [*KEYED, "parquet"], indirect=True)
@examples(3)
@given(data=st.data())
def test_values_of_all_types_arrive_unchanged(new_table, data):
    columns = dict(zip(NAMES, data.draw(st.lists(TYPES, min_size=3, max_size=8)), strict=False))
    row = st.fixed_dictionaries({name: values | st.none() for name, (_, values) in columns.items()})
    rows = [{"n": n, **one} for n, one in enumerate(data.draw(st.lists(row, min_size=2, max_size=5)))]
    types = {"n": pa.int64()} | {name: type for name, (type, _) in columns.items()}
    sink, read = new_table()
    sink.write("w", 0, 1, table_of(types, rows[:1]))
    sink.write("w", 1, len(rows), table_of(types, rows[1:]))
    assert_stored(sink, read(), types, rows)


@pytest.mark.parametrize("new_table", KEYED, indirect=True)
@examples(3)
@given(data=st.data())
def test_upserts_and_deletions_leave_the_rows_of_a_dictionary(new_table, data):
    parts = data.draw(st.lists(st.sampled_from(KEYS), min_size=1, max_size=3))
    key = dict(zip(data.draw(st.permutations(NAMES)), parts, strict=False))
    pools = [st.sampled_from(data.draw(st.lists(values, min_size=2, max_size=2))) for _, values in key.values()]
    type, values = data.draw(TYPES)
    types = {"n": pa.int64(), "value": type} | {name: one for name, (one, _) in key.items()}
    change = st.tuples(st.tuples(*pools), st.sampled_from([False, False, True]), values | st.none())
    (sink, read), model, number = new_table(list(key)), {}, 0
    for changes in data.draw(st.lists(st.lists(change, min_size=1, max_size=6), min_size=2, max_size=3)):
        rows, after = [], number
        for number, (found, is_deletion, value) in enumerate(changes, after + 1):
            rows.append(dict(zip(key, found, strict=True)) | ({} if is_deletion else {"n": number, "value": value}))
            model.pop(found, None) if is_deletion else model.update({found: rows[-1]})
        sink.write("w", after, number, table_of(types, rows), [is_deletion for _, is_deletion, _ in changes])
    assert sink.last("w") == number
    assert_stored(sink, read(), types, model.values())


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.mark.parametrize("new_table", [*KEYED, "parquet"], indirect=True)
@examples(2)
@given(table=st.sampled_from(typed_rows.FORMATS).flatmap(typed_rows.tables))
def test_rows_of_each_format_pass_through_a_query_unchanged(server, new_table, monkeypatch, table):
    monkeypatch.setattr(instance, "IDLE_S", 0.02)
    (sink, read), name = new_table(), f"rows{next(NUMBERS)}"
    pipeline = Pipeline(name)
    pipeline.stream(name, columns=table.columns if table.format == "plain" else None)
    pipeline.sql(f"FROM {name}", to=sink, name="copy")

    async def run():
        async with connect(server, timeout=60) as client:
            await table.publish(client, name)
            await PipelineRun(client, pipeline, wait=False).run()

    asyncio.run(run())
    type = pa.struct({field.name: type_of(field) for field in table.arrow().schema})
    stored = [comparable(type, row, is_parsed=isinstance(sink, Postgres)) for row in read()]
    assert sorted(stored, key=lambda row: row["f0"]) == [comparable(type, row, is_parsed=True) for row in table.rows]
