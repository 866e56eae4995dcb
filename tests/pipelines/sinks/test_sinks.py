"""What each database and each lake does with results. One suite for all."""

import json
import os
import sys
import threading
from datetime import datetime

import pyarrow as pa
import pytest
from deltalake import write_deltalake

from magnetar.client import InvalidArgument
from magnetar.pipelines import Delta, DuckDB, Iceberg, Parquet, Postgres
from magnetar.pipelines._state.result_columns import to_table
from magnetar.pipelines.sinks import Conflict, SinkRejected, SinkUnavailable
from testing.tables import FILES, delta_table, iceberg_table, postgres_table, use_catalogue

NOON = datetime(2013, 1, 1, 12)
TYPES = {
    "id": "BIGINT",
    "name": "VARCHAR",
    "price": "DOUBLE",
    "paid": "BOOLEAN",
    "at": "TIMESTAMP",
    "tags": "JSON",
}


@pytest.fixture(autouse=True)
def catalogue(tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)


def table_of(request, folder, key=None):
    if request.param == "postgres":
        return postgres_table(request.getfixturevalue("postgres"), key)
    return FILES[request.param](folder, key)


@pytest.fixture(params=[*FILES, pytest.param("postgres", marks=pytest.mark.system)])
def target(request, tmp_path):
    return table_of(request, tmp_path)


@pytest.fixture(params=["duckdb", "delta", "iceberg", pytest.param("postgres", marks=pytest.mark.system)])
def keyed(request, tmp_path):
    return table_of(request, tmp_path, "id")


def rows(first, last, **columns):
    return pa.table(
        {"id": range(first, last + 1), **{name: [value] * (last + 1 - first) for name, value in columns.items()}}
    )


def test_a_target_has_the_number_of_its_last_result(target):
    assert target.sink.last("shop.1") == 0
    target.sink.write("shop.1", 0, 3, rows(1, 3))
    target.sink.write("shop.1", 3, 4, rows(4, 4))
    assert target.sink.last("shop.1") == target.make().last("shop.1") == 4
    assert target.ids() == [1, 2, 3, 4]


def test_writers_of_one_table_have_numbers_of_their_own(target):
    target.sink.write("shop.1", 0, 3, rows(1, 3))
    assert target.sink.last("shop.11") == target.sink.last("shop") == 0
    target.sink.write("shop.11", 0, 1, rows(4, 4))
    assert (target.sink.last("shop.1"), target.sink.last("shop.11")) == (3, 1)
    assert target.ids() == [1, 2, 3, 4]


def test_a_repeated_write_changes_nothing(target):
    target.sink.write("shop.1", 0, 3, rows(1, 3))
    for after, last in ((0, 3), (0, 5), (2, 5), (4, 5)):
        with pytest.raises(Conflict):
            target.sink.write("shop.1", after, last, rows(after + 1, last))
    assert (target.sink.last("shop.1"), target.ids()) == (3, [1, 2, 3])


def test_of_writers_at_the_same_time_one_wins(target):
    """Also the first time, when all of them want to make the table."""
    for after in (0, 2):
        start, outcomes = threading.Barrier(4), []

        def write(sink, after=after, start=start, outcomes=outcomes):
            start.wait()
            outcome = "away"
            while outcome == "away":  # The catalogue of Iceberg is locked now and then.
                try:
                    sink.write("shop.1", after, after + 2, rows(after + 1, after + 2))
                    outcome = "written"
                except Conflict:
                    outcome = "conflict"
                except SinkUnavailable:
                    pass
            outcomes.append(outcome)

        threads = [threading.Thread(target=write, args=(target.make(),)) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(outcomes) == ["conflict"] * 3 + ["written"]
        assert (target.sink.last("shop.1"), target.ids()) == (after + 2, list(range(1, after + 3)))


def test_values_arrive_with_their_types(target):
    full = {
        "id": 1,
        "name": "é'\"\\",
        "price": 2.5,
        "paid": True,
        "at": "2013-01-01T12:00:00Z",
        "tags": ["a", {"b": 1}],
    }
    payload = json.dumps(full).encode()
    target.sink.write("shop.1", 0, 2, to_table(TYPES, [payload, b'{"id":2}']))
    first, second = sorted(target.read(), key=lambda row: row["id"])
    tags = first["tags"] if isinstance(first["tags"], list) else json.loads(first["tags"])
    assert {**first, "tags": tags, "at": first["at"].replace(tzinfo=None)} == {**full, "at": NOON}
    assert second == {"id": 2, **dict.fromkeys(list(TYPES)[1:])}


def test_new_columns_are_added(target):
    target.sink.write("shop.1", 0, 1, rows(1, 1, name="a"))
    target.sink.write("shop.1", 1, 2, rows(2, 2, **{'so "new"': 7}))
    assert sorted(target.read(), key=lambda row: row["id"]) == [
        {"id": 1, "name": "a", 'so "new"': None},
        {"id": 2, "name": None, 'so "new"': 7},
    ]


def test_a_row_replaces_those_with_its_key(keyed):
    keyed.sink.write("shop.1", 0, 3, pa.table({"id": [1, 2, 1], "name": ["a", "b", "c"]}))
    keyed.sink.write("shop.1", 3, 5, pa.table({"id": [2, 3], "name": ["d", "e"]}))
    assert {row["id"]: row["name"] for row in keyed.read()} == {1: "c", 2: "d", 3: "e"}
    assert keyed.ids() == [1, 2, 3]


def test_a_value_that_does_not_fit_the_table_is_named_and_nothing_is_written(keyed):
    keyed.sink.write("shop.1", 0, 1, rows(1, 1, name="a"))
    with pytest.raises(SinkRejected, match=r"\bid\b.*two") as refused:
        keyed.sink.write("shop.1", 1, 3, pa.table({"id": ["2", "two"]}))
    assert keyed.sink.name in str(refused.value)
    assert (keyed.sink.last("shop.1"), keyed.ids()) == (1, [1])


@pytest.mark.parametrize(
    ("protocol", "configuration", "reason"),
    [
        ({"minWriterVersion": 2}, {"delta.appendOnly": "true"}, "table is append-only"),
        ({"minWriterVersion": 7, "writerFeatures": ["identityColumns"]}, {}, "Unsupported table features required"),
    ],
)
def test_a_delta_table_that_others_have_made_says_why_it_takes_no_rows(tmp_path, protocol, configuration, reason):
    """Else the write is tried again without end, as if another one had been faster."""
    table = delta_table(tmp_path, "id")
    write_deltalake(tmp_path / "delta", rows(1, 1), configuration=configuration)
    [log] = tmp_path.glob("delta/_delta_log/*.json")
    actions = [json.loads(line) for line in log.read_text().splitlines()]
    changed = [{"protocol": {"minReaderVersion": 1, **protocol}} if "protocol" in one else one for one in actions]
    log.write_text("\n".join(map(json.dumps, changed)))
    with pytest.raises(SinkRejected, match=reason):
        table.sink.write("shop.1", 0, 1, rows(1, 1))


@pytest.mark.parametrize("key", [None, "id"])
def test_an_iceberg_table_has_partitions_by_a_column_that_rows_lack(tmp_path, key):
    """Else the pipeline waits for the table without end."""
    from pyiceberg.catalog import load_catalog
    from pyiceberg.transforms import DayTransform

    target, catalog = iceberg_table(tmp_path, key), load_catalog()
    catalog.create_namespace("shop")
    columns = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])
    with catalog.create_table("shop.orders", columns).update_spec() as partitions:
        partitions.add_field("at", DayTransform(), "day")
    target.sink.write("shop.1", 0, 2, rows(1, 2))
    target.sink.write("shop.1", 2, 3, rows(3, 3, at=NOON))
    found = {row["id"]: row["at"] and row["at"].replace(tzinfo=None) for row in target.read()}
    assert found == {1: None, 2: None, 3: NOON}


@pytest.mark.parametrize("target", ["duckdb", "postgres"], indirect=True)
def test_a_column_of_integers_becomes_one_of_fractions_in_databases(target):
    target.sink.write("shop.1", 0, 1, rows(1, 1, price=2))
    target.sink.write("shop.1", 1, 2, rows(2, 2, price=2.5))
    assert sorted(row["price"] for row in target.read()) == [2.0, 2.5]


def test_postgresql_is_away_while_it_is_stopped(postgres):
    sink = Postgres(postgres.dsn, "public.away")
    sink.write("shop.1", 0, 1, rows(1, 1))
    postgres.stop()
    with pytest.raises(SinkUnavailable, match=r"postgres:postgres/public\.away: "):
        sink.write("shop.1", 1, 2, rows(2, 2))
    postgres.start()
    sink.write("shop.1", 1, 2, rows(2, 2))
    assert postgres.execute("SELECT count(*) FROM away") == "2\n"


def test_two_ways_to_write_a_dsn_are_two_targets_that_lose_nothing(postgres):
    """The second one leaves the database out, which is then named like the user."""
    named = Postgres(postgres.dsn, "public.twice")
    unnamed = Postgres(postgres.dsn.removesuffix("dbname=postgres"), "public.twice")
    assert named.name != unnamed.name
    named.write("shop.1", 0, 2, rows(1, 2))
    assert unnamed.last("shop.1") == 0
    unnamed.write("shop.1", 0, 2, rows(3, 4))
    assert postgres.execute("SELECT array_agg(id) FROM twice") == "{1,2,3,4}\n"


def test_what_waiting_does_not_change_is_refused_without_the_password(postgres):
    for dsn, reason in (
        (f"{postgres.dsn} user=nobody password=secret", "role .* does not exist"),
        (f"{postgres.dsn} dbname=none password=secret", "database .* does not exist"),
        ("host=/tmp password=very secret", "the dsn is not a valid libpq connection string"),
    ):
        with pytest.raises(SinkRejected, match=reason) as refused:
            Postgres(dsn, "orders").last("shop.1")
        assert "secret" not in str(refused.value) + repr(Postgres(dsn, "orders"))
    with pytest.raises(SinkRejected, match="permission denied"):
        Postgres(f"{postgres.dsn} options='-c role=pg_monitor'", "public.orders").write("shop.1", 0, 1, rows(1, 1))


@pytest.mark.parametrize("table", ["", "a.b.c", ".a", None, "a\0"])
def test_a_table_has_a_name(table):
    for make in (lambda: DuckDB("x.duckdb", table), lambda: Postgres("dbname=x", table)):
        with pytest.raises(InvalidArgument, match=r"table must be `name` or `schema\.name`"):
            make()


@pytest.mark.parametrize(
    ("library", "sink", "extra"),
    [
        ("deltalake", Delta("x"), "delta"),
        ("pyiceberg.catalog", Iceberg("x.y"), "iceberg"),
        ("psycopg", Postgres("dbname=x", "y"), "postgres"),
    ],
)
def test_a_library_that_is_not_installed_is_named(monkeypatch, library, sink, extra):
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(SinkRejected, match=rf"needs {library.partition('.')[0]}: run .* pip install .*/.*\[{extra}\]'"):
        sink.last("shop.1")


def test_a_catalogue_without_an_address_is_refused_with_the_remedy(monkeypatch):
    from pyiceberg.utils.config import Config

    monkeypatch.delenv("PYICEBERG_CATALOG__DEFAULT__URI")
    monkeypatch.setattr("pyiceberg.catalog._ENV_CONFIG", Config())
    with pytest.raises(SinkRejected, match="set PYICEBERG_CATALOG__DEFAULT__URI"):
        Iceberg("shop.orders").last("shop.1")


def test_files_of_a_killed_writer_are_deleted_after_an_hour(tmp_path):
    young, old = tmp_path / ".shop.1-young", tmp_path / ".shop.1-old"
    for path in (young, old):
        path.touch()
    os.utime(old, (0, 0))
    Parquet(tmp_path).write("shop.1", 0, 1, rows(1, 1))
    assert sorted(path.name for path in tmp_path.iterdir()) == [young.name, "shop.1-000000000001.parquet"]
