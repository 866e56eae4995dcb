"""A sink takes names, types and nullability from an existing table, and never changes its values."""

import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import duckdb
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Parquet, Postgres
from magnetar.pipelines.sinks import RowsRejected, SinkRejected
from magnetar.pipelines.sinks.column_types import Column
from magnetar.pipelines.sinks.fitting import changes_of
from testing.tables import FILES, delta_table, duckdb_table, iceberg_table, postgres_table, use_catalogue

POSTGRES = pytest.param("postgres", marks=pytest.mark.system)
CODE = UUID("6f1c0d1e-0000-4000-8000-000000000000")
UNFIT = object()


@pytest.fixture(autouse=True)
def catalogue(tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)


@pytest.fixture(params=[*FILES, POSTGRES])
def table(request, tmp_path):
    if request.param == "postgres":
        return postgres_table(request.getfixturevalue("postgres"), "id")
    return FILES[request.param](tmp_path, "id")


@pytest.fixture(params=["duckdb", POSTGRES])
def database(request, tmp_path):
    """A table with a method that runs SQL in its database."""

    def execute(statement):
        with duckdb.connect(str(tmp_path / "shop.duckdb")) as connection:
            connection.execute(statement)

    server = request.getfixturevalue("postgres") if request.param == "postgres" else None
    found = postgres_table(server) if server else duckdb_table(tmp_path)
    found.execute = server.execute if server else execute
    return found


def write(sink, **columns):
    after, rows = sink.last("w"), pa.table(columns)
    sink.write("w", after, after + len(rows), rows)


@pytest.mark.parametrize(
    ("value", "type", "stored"),
    [
        (3.0, pa.int64(), 3),
        (3.5, pa.int64(), UNFIT),
        (300, pa.int8(), UNFIT),
        (2**53 + 1, pa.float64(), UNFIT),
        (19.99, pa.decimal128(38, 18), Decimal("19.99")),
        (2.555, pa.decimal128(9, 2), UNFIT),
        (float("nan"), pa.decimal128(9, 2), UNFIT),
        (Decimal("19.99"), pa.float64(), 19.99),
        (Decimal("0.12345678901234567891"), pa.float64(), UNFIT),
        (0.1, pa.float32(), UNFIT),
        (0.10000000149011612, pa.float32(), 0.10000000149011612),
        (1e39, pa.float32(), UNFIT),
        (2**24 + 1, pa.float32(), UNFIT),
        ([0.1], pa.list_(pa.float32()), UNFIT),
        ("501", pa.int64(), 501),
        ("00501", pa.int64(), UNFIT),
        (Decimal("2.500000000"), pa.string(), "2.5"),
        (5, pa.bool_(), UNFIT),
        ("2026-01-02Z", pa.date32(), date(2026, 1, 2)),
        (datetime(2026, 1, 2, 3), pa.date32(), UNFIT),
        ("2026-01-02T03:00:00+01:00", pa.timestamp("us"), datetime(2026, 1, 2, 2)),
        ("2026-01-02T03:00:00.1234567", pa.timestamp("us"), UNFIT),
        (datetime(2026, 1, 2, microsecond=1), pa.timestamp("ms"), UNFIT),
        ({"A": 1}, pa.struct({"a": pa.int8(), "b": pa.int8()}), {"a": 1, "b": None}),
        ({"a": 1, "c": 2}, pa.struct({"a": pa.int8()}), UNFIT),
        ([1.5], pa.list_(pa.int64()), UNFIT),
    ],
)
def test_a_value_is_converted_exactly_or_its_row_is_rejected(value, type, stored):
    rows, columns = pa.table({"v": [None, value]}), [Column("v", type)]
    if stored is not UNFIT:
        assert changes_of("t", None, rows, None, columns).rows.column("v").to_pylist() == [None, stored]
        return
    with pytest.raises(RowsRejected, match="column v of t has type") as rejected:
        changes_of("t", None, rows, None, columns)
    assert list(rejected.value.reasons) == [1]


def test_a_table_with_the_types_of_an_earlier_version_keeps_receiving_rows(table):
    """That version stored decimals as floats, dates as text, bytes as hexadecimal text and nested values as JSON."""
    old = {"price": 19.99, "day": "2026-01-02", "photo": "00ff", "code": str(CODE), "tags": '{"a": [1]}'}
    write(table.sink, id=[1], at=[datetime(2026, 1, 2, tzinfo=UTC)], **{name: [value] for name, value in old.items()})
    write(
        table.sink, id=[2], at=[datetime(2026, 1, 2)], price=[Decimal("19.99")], day=[date(2026, 1, 2)],
        photo=[b"\0\xff"], code=pa.array([CODE.bytes], pa.uuid()), tags=[{"a": [1]}],
    )  # fmt: skip
    first, second = table.read()
    assert first | {"id": 0} == second | {"id": 0}


def test_names_match_in_another_case_and_structs_gain_fields(table):
    write(table.sink, id=[1], buyer=[[{"name": "a"}]])
    write(table.sink, ID=[2], Buyer=[[{"name": "b", "age": 7}]])
    first, second = sorted(table.read(), key=lambda row: row["id"])
    assert (first["buyer"][0]["name"], first["buyer"][0].get("age")) == ("a", None)
    assert second == {"id": 2, "buyer": [{"name": "b", "age": 7}]}


def test_a_null_list_of_structs_stays_null_when_another_row_is_replaced(table):
    write(table.sink, id=[1, 2, 3], lines=[None, [], [{"a": 1}]])
    write(table.sink, id=[3], lines=[[{"a": 2}]])
    assert {row["id"]: row["lines"] for row in table.read() if row["id"] < 3} == {1: None, 2: []}


def test_a_write_without_rows_advances_the_number(table):
    write(table.sink, id=[1])
    table.sink.write("w", 1, 2, pa.table({"id": pa.array([], pa.int64())}))
    assert (table.sink.last("w"), table.ids()) == (2, [1])


def test_a_column_of_the_users_table_is_never_widened(database):
    database.execute("CREATE TABLE orders (orderId bigint)")
    write(database.sink, orderId=[3.0])
    with pytest.raises(RowsRejected, match=r"(?i)column orderId .* bigint.* 2\.5"):
        write(database.sink, orderId=[2.5])
    assert json.dumps(database.read()).lower() == '[{"orderid": 3}]'


def test_a_column_is_not_widened_if_a_stored_value_would_change(database):
    write(database.sink, id=[2**53 + 1])
    with pytest.raises(RowsRejected, match="column id"):
        write(database.sink, id=[2.5])
    assert database.ids() == [2**53 + 1]


def test_a_decimal_column_of_the_sinks_table_gains_digits(database):
    write(database.sink, id=pa.array([Decimal("2.5")], pa.decimal128(2, 1)))
    write(database.sink, id=pa.array([Decimal("12.25")], pa.decimal128(4, 2)))
    assert database.ids() == [2.5, 12.25]


def test_a_violated_constraint_rejects_rows(database):
    database.execute("CREATE TABLE orders (id bigint NOT NULL CHECK (id < 10))")
    for value in (None, 10):
        with pytest.raises(RowsRejected):
            write(database.sink, id=[1, value])
    assert (database.sink.last("w"), database.ids()) == (0, [])


def test_duckdb_takes_values_for_its_own_types(tmp_path):
    file = str(tmp_path / "x.duckdb")
    with duckdb.connect(file) as connection:
        connection.execute("CREATE TABLE t (id UUID, opens TIME, takes INTERVAL, sizes ENUM('s', 'm')[])")
    for opens in ("09:00:00", "10:00:00"):
        write(DuckDB(file, "t", "id"), id=[str(CODE)], opens=[opens], takes=["1 days"], sizes=[["m"]])
    with duckdb.connect(file) as connection:
        assert connection.sql("SELECT id, opens, takes::text, sizes FROM t").fetchall() == [
            (CODE, time(10), "1 day", ["m"])
        ]


def test_postgresql_rounds_and_truncates_nothing(postgres):
    table = postgres_table(postgres)
    postgres.execute(
        "CREATE DOMAIN price AS numeric(9,2)",
        "CREATE TABLE orders (price price, prices numeric(9,2)[], code varchar(2), seen timestamp(0), tags text[])",
    )
    unfit = {
        "price": 2.555,
        "prices": [2.555],
        "code": "ab ",
        "seen": datetime(2026, 1, 2, microsecond=1),
        "tags": ["\0"],
    }
    for name, value in unfit.items():
        with pytest.raises(RowsRejected, match=f"column {name} "):
            write(table.sink, **{name: [value]})
    write(table.sink, price=[2.55], prices=[[2.5, None]], tags=[['a"\\', "NULL"]])
    assert table.read() == [
        {"price": 2.55, "prices": [2.5, None], "code": None, "seen": None, "tags": ['a"\\', "NULL"]}
    ]


@pytest.mark.parametrize(
    ("type", "unfit", "fit", "stored"),
    [
        ("real", 0.123456789, 0.1, "0.1"),
        ("money", 2.555, 2.55, "$2.55"),
        ("money[]", ["$2.555"], ["$2.55"], "{$2.55}"),
        ("name", "é" * 32, "é", "é"),
        ('"char"', "ab", "a", "a"),
        ("interval", "1.000000001s", "1.000001s", "00:00:01.000001"),
        ("interval(0)", "1.5s", "1.5 hours", "01:30:00"),
        ("interval day", "1 day 01:00:00", "2 days", "2 days"),
        ("timetz(0)", "12:00:00.5+01", "12:00:00+01", "12:00:00+01"),
        ("numeric(9,2)[]", "{2.555}", "{2.5}", "{2.50}"),
        ("price[]", [2.555], [2.5], "{2.50}"),
        ("numeric", "00501", Decimal("2.500000000"), "2.5"),
        ("bit(2)", "101", "10", "10"),
    ],
)
def test_a_narrow_postgresql_column_takes_only_what_it_returns_unchanged(postgres, type, unfit, fit, stored):
    table = postgres_table(postgres, "id")
    postgres.execute("CREATE DOMAIN price AS numeric(9,2)", f"CREATE TABLE orders (id int PRIMARY KEY, v {type})")
    with pytest.raises(RowsRejected, match=r"column v |bit string"):
        write(table.sink, id=[1], v=[unfit])
    write(table.sink, id=[1], v=[fit])
    assert postgres.execute("SELECT v FROM orders").strip() == stored


def test_duckdb_rounds_and_truncates_nothing(tmp_path):
    file = str(tmp_path / "x.duckdb")
    unfit = {
        "FLOAT": 0.1,
        "FLOAT[1]": [0.1],
        "INTERVAL": "1.000000001s",
        "STRUCT(a INTERVAL[])": {"a": ["1.000000001s"]},
        "TIMETZ": "12:00:00.0000001+01",
        "TIMESTAMP_S": datetime(2026, 1, 2, microsecond=1000),
        "HUGEINT": 0.5,
    }
    with duckdb.connect(file) as connection:
        connection.execute(f"CREATE TABLE t ({', '.join(f'v{index} {type}' for index, type in enumerate(unfit))})")
    for index, value in enumerate(unfit.values()):
        with pytest.raises(RowsRejected, match=f"column v{index} "):
            write(DuckDB(file, "t"), **{f"v{index}": [value]})


def test_postgresql_rejects_a_table_name_that_it_would_truncate(postgres):
    write(Postgres(postgres.dsn, "t" * 63), id=[1])
    with pytest.raises(SinkRejected, match="truncates names to 63 bytes"):
        write(Postgres(postgres.dsn, "t" * 64), id=[2])


def test_two_roles_write_to_one_schema_also_under_row_level_security(postgres):
    table = postgres_table(postgres)
    write(table.sink, id=[1])
    postgres.execute("CREATE ROLE ann LOGIN", "GRANT ALL ON SCHEMA public TO ann", "GRANT ALL ON orders TO ann")
    own, shared = (Postgres(f"{postgres.dsn} user=ann", name) for name in ("own", "orders"))
    write(own, id=[1])
    assert own.last("w") == 1
    with pytest.raises(SinkRejected, match="run GRANT") as rejected:
        shared.last("w")
    postgres.execute(
        str(rejected.value).partition("run ")[2],
        "ALTER TABLE orders ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY everyone ON orders USING (true)",
    )
    write(shared, id=[2])
    assert (own.last("w"), shared.last("w"), table.ids()) == (1, 2, [1, 2])


def test_an_iceberg_table_has_a_required_column_and_a_key_moves_between_partitions(tmp_path):
    from pyiceberg.catalog import load_catalog
    from pyiceberg.transforms import DayTransform

    table, catalog = iceberg_table(tmp_path, "id"), load_catalog()
    catalog.create_namespace("shop")
    columns = pa.schema([("id", pa.int64()), pa.field("at", pa.timestamp("us"), nullable=False)])
    with catalog.create_table("shop.orders", columns).update_spec() as partitions:
        partitions.add_field("at", DayTransform(), "day")
    write(table.sink, id=[1, 2], at=[datetime(2026, 1, 1)] * 2)
    write(table.sink, id=[1], at=[datetime(2026, 1, 2)])
    with pytest.raises(RowsRejected, match=r"column at .* requires a value"):
        write(table.sink, id=[3])
    assert sorted((row["id"], row["at"].day) for row in table.read()) == [(1, 2), (2, 1)]


def test_a_delta_table_keeps_other_columns_until_a_deletion_and_checks_its_constraints(tmp_path):
    table = delta_table(tmp_path, "id")
    write_deltalake(tmp_path / "delta", pa.table({"id": [1, 2], "note": ["a", "b"]}))
    DeltaTable(tmp_path / "delta").alter.add_constraint({"small": "id < 10"})
    table.sink.write("w", 0, 3, pa.table({"id": [1, 2, 2]}), [False, True, False])
    with pytest.raises(RowsRejected):
        write(table.sink, id=[10])
    assert {row["id"]: row["note"] for row in table.read()} == {1: "a", 2: None}


@pytest.mark.parametrize("table", ["delta", "iceberg"], indirect=True)
def test_a_lake_that_was_rolled_back_has_the_number_of_that_version(table, tmp_path):
    from pyiceberg.catalog import load_catalog

    for id in (1, 2, 3):
        write(table.sink, id=[id])
    if table.sink.name.startswith("delta"):
        DeltaTable(tmp_path / "delta").restore(1)
    else:
        stored = load_catalog().load_table("shop.orders")
        stored.manage_snapshots().rollback_to_snapshot(stored.history()[0].snapshot_id).commit()
    assert table.sink.last("w") == 1
    table.sink.write("w", 1, 4, pa.table({"id": [4]}))
    assert (table.sink.last("w"), table.ids()) == (4, [1, 4])


def test_an_address_is_not_a_parquet_folder():
    with pytest.raises(InvalidArgument, match="only to a local or mounted folder"):
        Parquet("s3://lake/orders")


@pytest.mark.parametrize("key", [[], ["a", "a"], ["a", 1], 7, ""])
def test_a_key_is_one_or_more_different_names(key):
    with pytest.raises(InvalidArgument, match="key must be a column name"):
        DuckDB("x.duckdb", "t", key)


@pytest.mark.parametrize(("stored", "value"), [("a", ""), ("a", "__HIVE_DEFAULT_PARTITION__"), (b"a", b"b")])
def test_delta_rejects_a_partition_value_that_it_would_read_back_differently(tmp_path, stored, value):
    write_deltalake(tmp_path / "delta", pa.table({"id": [1], "part": [stored]}), partition_by="part")
    with pytest.raises(RowsRejected, match="column part "):
        write(delta_table(tmp_path).sink, id=[2], part=[value])


def test_only_the_rows_with_a_value_for_a_generated_column_are_rejected(database):
    storage = "VIRTUAL" if isinstance(database.sink, DuckDB) else "STORED"
    database.execute(f"CREATE TABLE orders (id int, twice int GENERATED ALWAYS AS (id * 2) {storage})")
    with pytest.raises(RowsRejected, match=r"column twice .* is a generated column") as rejected:
        write(database.sink, id=[1, 2], twice=[None, 9])
    assert list(rejected.value.reasons) == [1]
    write(database.sink, id=[1], twice=pa.array([None], pa.int64()))
    assert database.read() == [{"id": 1, "twice": 2}]
