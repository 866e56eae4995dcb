"""A write has the result of applying its changes in order, is durable, and is not retried after a refusal."""

import os
import random
from contextlib import suppress
from datetime import timedelta

import duckdb
import psycopg
import pyarrow as pa
import pytest
from deltalake import DeltaTable, QueryBuilder, TableFeatures

from magnetar.pipelines import Delta, DuckDB, Postgres
from magnetar.pipelines.sinks import RowsRejected, SinkRejected
from testing.postgres_server import postgres_server
from testing.tables import FILES, use_catalogue


def write(sink, *changes):
    """Writes rows, which are dicts, and deletions, which are ids."""
    rows = [one if isinstance(one, dict) else {"id": one} for one in changes]
    table = pa.table({name: [one.get(name) for one in rows] for row in rows for name in row})
    after = sink.last("w")
    sink.write("w", after, after + len(rows), table, [not isinstance(one, dict) for one in changes])


@pytest.fixture
def database(postgres):
    with psycopg.connect(postgres.dsn, autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        yield connection


AUDIT = """
CREATE FUNCTION {0}_audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO {0}_log SELECT (SELECT count(*) FROM {0}_log), concat(TG_OP, OLD, NEW, sum(x.found)) FROM {0} x;
    RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON {0} FOR EACH ROW EXECUTE FUNCTION {0}_audit()
"""


@pytest.mark.parametrize(
    "rule",
    [
        "ALTER TABLE {0} ADD UNIQUE (found)",
        "ALTER TABLE {0} ADD EXCLUDE (found WITH =)",
        "ALTER TABLE {0} ADD FOREIGN KEY (found) REFERENCES {0}",
        "ALTER TABLE {0} ADD FOREIGN KEY (found) REFERENCES {0} ON DELETE RESTRICT",
        "ALTER TABLE {0} ADD FOREIGN KEY (found) REFERENCES {0} ON DELETE CASCADE",
        "ALTER TABLE {0} ADD FOREIGN KEY (found) REFERENCES {0} ON DELETE SET NULL, ADD UNIQUE (found)",
        pytest.param(AUDIT, id="trigger"),
    ],
)
def test_a_write_equals_the_same_statements_run_one_by_one(postgres, database, rule):
    """The column is called `found` because PL/pgSQL has a variable with that name."""
    for name in ("source", "copied"):
        database.execute(
            f"CREATE TABLE {name} (id int PRIMARY KEY, found int); CREATE TABLE {name}_log (n int, t text)"
        )
        database.execute(rule.format(name))
    sink, chance = Postgres(postgres.dsn, "copied", key="id"), random.Random(1)
    upsert = "INSERT INTO source VALUES (%(id)s, %(found)s) ON CONFLICT (id) DO UPDATE SET found = EXCLUDED.found"
    for _ in range(8):
        changes = []
        while len(changes) < 12:
            row, deletes = {"id": chance.randrange(8), "found": chance.choice([None, *range(8)])}, chance.random() < 0.2
            with suppress(psycopg.IntegrityError):
                database.execute("DELETE FROM source WHERE id = %(id)s" if deletes else upsert, row)
                changes.append(row["id"] if deletes else row)
        write(sink, *changes)
        for table in ("TABLE {} ORDER BY 1", "TABLE {}_log ORDER BY 1"):
            copied, source = (database.execute(table.format(name)).fetchall() for name in ("copied", "source"))
            assert copied == source, changes


def test_a_write_to_a_plain_table_needs_no_savepoint(postgres, database):
    database.execute("CREATE TABLE t (id int PRIMARY KEY, n int); CREATE INDEX ON t (n)")
    write(Postgres(postgres.dsn, "t", key="id"), {"id": 1})
    same = "SELECT t.xmin = r.xmin FROM t, _magnetar_results r WHERE writer = 'w'"  # A savepoint has its own id.
    assert database.execute(same).fetchall() == [(True,)]


def test_the_rows_of_one_source_statement_are_accepted_together(postgres, database):
    database.execute("CREATE TABLE t (id int PRIMARY KEY, up int REFERENCES t ON DELETE CASCADE UNIQUE DEFERRABLE)")
    sink = Postgres(postgres.dsn, "t", key="id")
    write(sink, {"id": 1, "up": 2}, {"id": 2, "up": 1})
    write(sink, {"id": 1, "up": 1}, 9, {"id": 2, "up": 2})
    assert database.execute("TABLE t ORDER BY 1").fetchall() == [(1, 1), (2, 2)]


def test_a_commit_is_synchronous_and_has_no_timeout_whatever_the_defaults_are(postgres, database):
    settings = "current_setting('synchronous_commit') || current_setting('statement_timeout')"
    database.execute(f"CREATE TABLE t (id int, settings text DEFAULT {settings})")
    for id, level in enumerate(("off", "remote_apply")):
        dsn = f"{postgres.dsn} options='-csynchronous_commit={level} -cstatement_timeout=1min'"
        write(Postgres(dsn, "t"), {"id": id})
    assert database.execute("TABLE t ORDER BY 1").fetchall() == [(0, "local0"), (1, "remote_apply0")]


def test_the_refusals_of_postgresql_are_no_outages(postgres, database):
    database.execute("CREATE TABLE t (id int UNIQUE); CREATE PUBLICATION p FOR TABLE t")
    database.execute("CREATE ROLE barred")
    with pytest.raises(SinkRejected, match="replica identity"):
        write(Postgres(postgres.dsn, "t", key="id"), 1)
    with pytest.raises(SinkRejected, match="not permitted to log in"):
        Postgres(f"{postgres.dsn} user=barred", "t").last("w")


def test_an_unlogged_table_is_written_until_a_crash_has_emptied_it(postgres):
    with postgres_server(programs=postgres.programs) as server:
        server.execute("CREATE UNLOGGED TABLE t (id int)")
        (sink := Postgres(server.dsn, "t")).columns("w")
        write(sink, {"id": 1})
        server.execute("TRUNCATE t")
        write(sink, {"id": 2})
        server.execute("SELECT pg_stat_reset_shared('archiver')")
        write(sink, {"id": 3})
        server.stop()
        server.start()
        for attempt in (lambda: write(sink, {"id": 4}), lambda: Postgres(server.dsn, "t").columns("w")):
            with pytest.raises(SinkRejected, match=r"has emptied .* SET LOGGED") as raised:
                attempt()
        server.execute(str(raised.value).partition(" after ")[2])
        write(sink, {"id": 4})
        assert server.execute("TABLE t") == "4\n"


def in_duckdb(folder, statement):
    with duckdb.connect(folder / "copy.duckdb") as database:
        return database.execute(statement).fetchall()


def test_duckdb_replaces_a_row_that_others_refer_to(tmp_path):
    columns = "id int PRIMARY KEY, up int REFERENCES t (id), city text COLLATE NOCASE, tags int[], n int DEFAULT 7"
    in_duckdb(tmp_path, f"CREATE TABLE t ({columns}); INSERT INTO t VALUES (1, NULL, 'ely', NULL, 0)")
    sink = DuckDB(tmp_path / "copy.duckdb", "t", key="id")
    write(sink, {"id": 2, "up": 1}, {"id": 3, "up": 2}, {"id": 4})
    write(sink, {"id": 1, "city": "Ely"}, {"id": 3, "up": 1}, 4)
    with pytest.raises(RowsRejected, match="foreign key"):
        write(sink, 1)
    found = in_duckdb(tmp_path, "SELECT id, up, city, n FROM t ORDER BY 1")
    assert found == [(1, None, "Ely", 7), (2, 1, None, 7), (3, 1, None, 7)]


def test_the_triggers_of_duckdb_see_each_change(tmp_path):
    in_duckdb(tmp_path, "CREATE TABLE t (id int, n int); CREATE TABLE log (what text)")
    for event in ("INSERT", "UPDATE", "DELETE"):
        action = f"INSERT INTO log VALUES ('{event}')"
        in_duckdb(tmp_path, f"CREATE TRIGGER on_{event} AFTER {event} ON t FOR EACH STATEMENT {action}")
    write(DuckDB(tmp_path / "copy.duckdb", "t", key="id"), {"id": 1, "n": 1}, {"id": 1, "n": 2}, 1)
    assert in_duckdb(tmp_path, "FROM log") == [("INSERT",), ("UPDATE",), ("DELETE",)]


def test_a_file_that_is_no_database_is_no_outage(tmp_path):
    (tmp_path / "copy.duckdb").write_text("notes" * 5000)
    with pytest.raises(SinkRejected, match="not a valid DuckDB"):
        DuckDB(tmp_path / "copy.duckdb", "t").last("w")


def in_delta(folder):
    found = QueryBuilder().register("t", DeltaTable(folder)).execute("SELECT * FROM t ORDER BY id").read_all()
    return [tuple(row.values()) for row in pa.table(found).to_pylist()]


COLUMNS = pa.schema(dict.fromkeys(("id", "other", "n"), pa.int64()))


@pytest.mark.parametrize("key", [None, "id"])
def test_delta_with_column_mapping_takes_rows_and_refuses_new_columns(tmp_path, key):
    DeltaTable.create(tmp_path, COLUMNS, configuration={"delta.columnMapping.mode": "name"})
    write(sink := Delta(str(tmp_path), key), {"id": 1, "n": 2})
    with pytest.raises(SinkRejected, match=r"column mapping.*column=`note`"):
        write(sink, {"id": 2, "note": "x"})
    assert in_delta(tmp_path) == [(1, None, 2)]


def test_delta_computes_the_generated_column_of_a_replaced_row(tmp_path):
    total = pa.field("total", pa.int64(), metadata={"delta.generationExpression": "n * 10"})
    DeltaTable.create(tmp_path, COLUMNS.append(total))
    write(sink := Delta(str(tmp_path), "id"), *({"id": id, "n": 1} for id in (1, 2, 3)))
    write(sink, {"id": 1, "n": 2}, 2, {"id": 2, "n": 3}, 3)
    assert in_delta(tmp_path) == [(1, None, 2, 20), (2, None, 3, 30)]
    write(sink, {"id": 1, "n": 4, "added": "a"}, 2, {"id": 2, "n": 5}, {"id": 3, "n": 6})
    assert in_delta(tmp_path) == [(1, None, 4, 40, "a"), (2, None, 5, 50, None), (3, None, 6, 60, None)]
    write(sink, 1, 2)
    assert in_delta(tmp_path) == [(3, None, 6, 60, None)]


def test_a_feature_of_delta_that_the_library_lacks_is_no_outage(tmp_path):
    table = DeltaTable.create(tmp_path, COLUMNS)
    table.alter.add_feature(TableFeatures.TimestampWithoutTimezone, allow_protocol_versions_increase=True)
    assert len(Delta(str(tmp_path)).columns("w")) == len(COLUMNS)
    table.alter.add_feature(TableFeatures.IcebergCompatV1, allow_protocol_versions_increase=True)
    with pytest.raises(SinkRejected, match="IcebergCompatV1"):
        Delta(str(tmp_path)).columns("w")
    with pytest.raises(SinkRejected, match="IcebergCompatV1"):
        write(Delta(str(tmp_path)), {"id": 1})


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
@pytest.mark.parametrize("key", [None, "id"])
def test_every_file_that_a_write_adds_to_a_local_lake_is_synced(tmp_path, monkeypatch, kind, key):
    use_catalogue(tmp_path, monkeypatch)
    write(sink := FILES[kind](tmp_path, key).sink, {"id": 1}, {"id": 2})
    before, synced = set((tmp_path / kind).rglob("*")), set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    write(sink, {"id": 1})
    added = set((tmp_path / kind).rglob("*")) - before
    assert added
    assert not [path for file in added for path in (file, file.parent) if path.stat().st_ino not in synced]


def secured(postgres, database, command):
    """Returns a sink with the rows 1 and 2, whose role may use a command only on rows other than 1."""
    with suppress(psycopg.errors.DuplicateObject):
        database.execute("CREATE ROLE limited LOGIN")
    database.execute(f"""
        CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1), (2); GRANT ALL ON t TO limited;
        GRANT ALL ON SCHEMA public TO limited; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
        CREATE POLICY anyone ON t USING (true); CREATE POLICY other ON t AS RESTRICTIVE TO postgres USING (false);
        CREATE POLICY own ON t AS RESTRICTIVE FOR {command} TO limited USING ((SELECT t.id <> 1))""")
    return Postgres(f"{postgres.dsn} user=limited", "t", key="id")


def test_a_role_changes_only_the_rows_that_it_can_see(postgres, database):
    write(sink := secured(postgres, database, "SELECT"), 1, 2, 4)
    with pytest.raises(SinkRejected, match="row-level security"):
        write(sink, {"id": 1, "n": 0})
    assert database.execute("TABLE t").fetchall() == [(1, None)]


@pytest.mark.parametrize(
    "keeping",
    [
        "CREATE RULE keep AS ON DELETE TO t WHERE old.id = 2 DO INSTEAD NOTHING",
        """CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER keep BEFORE DELETE ON t FOR EACH ROW EXECUTE FUNCTION keep()""",
    ],
    ids=["rule", "trigger"],
)
def test_a_rule_or_trigger_may_keep_a_deleted_row_but_a_policy_may_not(postgres, database, keeping):
    sink = secured(postgres, database, "DELETE")
    database.execute(keeping)
    write(sink, 2, 4)
    with pytest.raises(SinkRejected, match="row-level security prevents"):
        write(sink, 1)
    assert database.execute("SELECT id FROM t ORDER BY 1").fetchall() == [(1,), (2,)]


@pytest.mark.parametrize(
    ("setting", "type", "value", "stored"),
    [
        ("IntervalStyle=sql_standard", "interval", "-1 day, 23:40:00", "-1 days +23:40:00"),
        ("IntervalStyle=sql_standard", "interval[]", ["-1 months 2 days 00:00:00"], '{"-1 mons +2 days"}'),
        ("array_nulls=off", "text[]", ["NULL", None], '{"NULL",NULL}'),
        ("extra_float_digits=0", "real[]", "{1.2345678}", "{1.2345678}"),
        ("client_encoding=SQL_ASCII", "text", "€", "€"),
    ],
)
def test_the_settings_of_a_database_change_no_value(postgres, database, setting, type, value, stored):
    database.execute(f"CREATE TABLE t (id int PRIMARY KEY, v {type})")
    write(Postgres(f"{postgres.dsn} options=-c{setting}", "t", key="id"), {"id": 1, "v": value})
    assert database.execute("SELECT v::text FROM t").fetchall() == [(stored,)]


@pytest.mark.parametrize(
    ("type", "fitting", "repeated"),
    [
        ("hstore", r'a=>x, "a"=>"x", b=>"\",a=>y"', r'b=>z, a=>x , "\a" => y'),
        ("hstore[]", ["a=>x", "a=>y", ""], ['a=>NULL,a=>"NULL"']),
        ("jsonb[]", r'{"{\"a\":1}",2}', r'{"{\"a\":1,\"a\":2}"}'),
    ],
)
def test_a_key_with_two_values_is_rejected(postgres, database, type, fitting, repeated):
    database.execute(f"CREATE EXTENSION hstore; CREATE TABLE t (id int PRIMARY KEY, v {type})")
    write(sink := Postgres(postgres.dsn, "t", key="id"), {"id": 1, "v": fitting})
    with pytest.raises(RowsRejected, match="column v"):
        write(sink, {"id": 2, "v": repeated})


def test_a_duration_of_days_fits_an_interval_in_duckdb(tmp_path):
    with duckdb.connect(file := tmp_path / "shop.duckdb") as connection:
        connection.execute("CREATE TABLE t (id int, v interval)")
    durations = [timedelta(days=30, milliseconds=5), timedelta(minutes=-20)]
    write(DuckDB(file, "t", key="id"), *({"id": at, "v": str(one)} for at, one in enumerate(durations)))
    with duckdb.connect(file) as connection:
        assert connection.execute("FROM t ORDER BY id").fetchall() == [*enumerate(durations)]


@pytest.mark.parametrize("added", [{}, {"note": "new"}])
def test_rows_are_deleted_from_a_delta_table_with_required_columns(tmp_path, added):
    required = pa.schema([pa.field(name, pa.int64(), nullable=False) for name in ("id", "n")])
    DeltaTable.create(tmp_path, required)
    write(sink := Delta(str(tmp_path), key="id"), *({"id": id, "n": 0} for id in range(4)))
    write(sink, 1, 2, 8, {"id": 2, "n": 1, **added})
    sink.write("w", 8, 9, pa.table({"id": [3], "n": [None], "later": pa.nulls(1, pa.string())}), [True])
    write(sink, 9)
    found = QueryBuilder().register("t", table := DeltaTable(tmp_path)).execute("SELECT id, n FROM t ORDER BY id")
    assert pa.table(found.read_all()).to_pydict() == {"id": [0, 2], "n": [0, 1]}
    assert [field.name for field in table.schema().fields if not field.nullable] == required.names
