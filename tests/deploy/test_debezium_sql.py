"""`deploy/debezium.sql` reports what Debezium does not, and harms neither the application nor its backups.

These tests read the notices from a slot. tests/kafka/clients/test_debezium.py runs the same with Debezium.
"""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from testing.connect_worker import until
from testing.postgres_server import NEWEST, PROGRAMS, postgres_server

psycopg = pytest.importorskip("psycopg")

SCRIPT = (Path(__file__).parents[2] / "deploy/debezium.sql").read_text()
TABLES = """CREATE TYPE kind AS ENUM ('a');
CREATE TABLE items (id int, kind kind DEFAULT 'a', n int, PRIMARY KEY (id, kind)) PARTITION BY LIST (kind);
CREATE TABLE part PARTITION OF items FOR VALUES IN ('a'); INSERT INTO items VALUES (1)"""


class Source:
    """A database in which the ordinary role `ann` owns the captured table `items`."""

    def __init__(self, server, stack):
        self.server, self.stack, self.warnings = server, stack, []
        self.admin, self.app = self.connect("user=postgres"), self.connect()

    def connect(self, more="user=ann"):
        connection = self.stack.enter_context(psycopg.connect(f"{self.server.dsn} {more}", autocommit=True))
        connection.add_notice_handler(lambda one: self.warnings.append(one.message_primary))
        return connection

    def changes(self):
        query = "SELECT data FROM pg_logical_slot_get_changes('debezium', NULL, NULL)"
        return "\n".join(line for [line] in self.admin.execute(query))

    def stops(self):
        return re.findall(r"magnetar \S+ stop \S+ (.*), sz", self.changes())

    def heartbeat(self, connection=None):
        """Returns the snapshots that the heartbeat signals."""
        (connection or self.admin).execute("SELECT debezium.heartbeat()")
        return [json.loads(one.replace("''", "'")) for one in re.findall(r"data\[text\]:'(.*)'", self.changes())]


@pytest.fixture(scope="module", params=[PROGRAMS, NEWEST], ids=["debian", "newest"])
def server(request):
    if PROGRAMS is None or not request.param.exists():
        pytest.skip("needs Debian's `postgresql` and `make postgresql`")
    with postgres_server(options="-c wal_level=logical -c autovacuum=off", programs=request.param) as found:
        found.execute("CREATE ROLE ann LOGIN", "ALTER DATABASE postgres OWNER TO ann")
        yield found


@pytest.fixture
def source(server):
    with ExitStack() as stack:
        found = Source(server, stack)
        found.app.execute(TABLES)
        found.admin.execute(f"{SCRIPT} SELECT debezium.snapshot('items')")
        found.admin.execute("SELECT pg_create_logical_replication_slot('debezium', 'test_decoding')")
        yield found
        found.admin.execute("SELECT pg_drop_replication_slot('debezium'); DROP PUBLICATION IF EXISTS dbz_publication")
        found.admin.execute("DROP SCHEMA debezium CASCADE; DROP OWNED BY ann CASCADE")
        assert not [one for one in found.warnings if "may miss" in one or "could not" in one]


@pytest.mark.parametrize(
    ("migration", "words"),
    [
        ("SET LOCAL session_replication_role = replica; TRUNCATE part", "was truncated"),
        ("CREATE TABLE more PARTITION OF items DEFAULT; TRUNCATE more", "was truncated"),
        ("ALTER TABLE part DISABLE TRIGGER ALL; TRUNCATE part; ALTER TABLE part ENABLE TRIGGER ALL", "been truncated"),
        ("ALTER TABLE items DETACH PARTITION part CONCURRENTLY", "detached"),
        ("DROP TABLE part", "detached or dropped"),
        ("ALTER TABLE part SET UNLOGGED", "unlogged"),
        ("ALTER TABLE items ALTER id TYPE int USING id + 1", "new key values"),
        ("DO $$ BEGIN EXECUTE 'ALTER TABLE items ALTER id TYPE int US' || 'ING 2'; END $$", "new key values"),
        ("ALTER TABLE items DROP id, ADD id serial, ADD PRIMARY KEY (id, kind)", "dropped a key column"),
        ("ALTER TABLE items RENAME id TO old", "renamed or dropped a key"),
        ("ALTER TYPE kind RENAME VALUE 'a' TO 'b'", "renamed a key value"),
        ("ALTER TABLE items DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (id, kind) DEFERRABLE", "deferrable"),
        ("DROP TABLE items", "was dropped"),
        ("ALTER TABLE items RENAME TO old", "renamed"),
        ("ALTER PUBLICATION dbz_publication DROP TABLE items", "no longer sends"),
        ("ALTER PUBLICATION dbz_publication SET (publish = 'insert')", "no longer sends"),
        ("DROP PUBLICATION dbz_publication", "no longer sends"),
        ("ALTER EVENT TRIGGER debezium_migrated DISABLE; SELECT debezium.heartbeat()", "disabled"),
    ],
)
def test_a_change_that_leaves_former_rows_in_a_copy_sends_a_notice(source, migration, words):
    source.admin.execute(migration)
    [cause] = source.stops()
    assert words in cause


def test_other_migrations_request_a_snapshot_and_leave_the_table_writable(source):
    for migration in (
        "ALTER TABLE items ALTER id TYPE bigint",
        "ALTER TABLE part DISABLE TRIGGER ALL; ALTER TABLE part ENABLE TRIGGER ALL",
        "ALTER TABLE items ALTER n TYPE int USING n + 1",
        "CREATE TABLE more (LIKE items); ALTER TABLE items ATTACH PARTITION more DEFAULT",
        "ALTER TABLE items DROP CONSTRAINT items_pkey",
        "ALTER TABLE items ADD PRIMARY KEY (id, kind)",
        "CREATE UNIQUE INDEX i ON part (id); ALTER TABLE part REPLICA IDENTITY USING INDEX i; DROP INDEX i",
        "ALTER TABLE items ADD twice int GENERATED ALWAYS AS (2 * n) STORED",
        "ALTER TABLE items DROP CONSTRAINT items_pkey",
    ):
        source.app.execute(f"{migration}; UPDATE items SET n = 1")
        assert (source.stops(), len(source.heartbeat())) == ([], 1), migration
    source.app.execute("VACUUM FULL items")
    source.app.execute("CREATE TABLE other (); ALTER TABLE other ADD n int; DROP TABLE other")
    source.admin.execute(SCRIPT)
    assert (source.stops(), source.heartbeat()) == ([], [])
    if source.server.programs == NEWEST:
        source.app.execute("ALTER TABLE items ADD v int GENERATED ALWAYS AS (n) VIRTUAL; UPDATE items SET n = 2")
        assert "no longer sends" in source.stops()[0]
    source.admin.execute("SELECT debezium.heartbeat()")
    unsent = b"v" if source.server.programs == NEWEST else b"twice"
    assert re.search(rf"heartbeat \S+ \S+ {unsent.hex()},", source.changes())


def test_a_snapshot_is_signalled_again_until_it_is_confirmed_and_is_empty_after_a_notice(source):
    source.admin.execute("SELECT debezium.snapshot('items')")
    [signal] = source.heartbeat(source.connect("user=postgres"))
    assert source.heartbeat() == [signal]
    query = signal["additional-conditions"][0]["filter"]
    with source.app.transaction():
        assert source.app.execute(query).fetchall() == [(1, "a", None)]
        assert source.heartbeat() == []
    assert [source.heartbeat() for _ in range(2)] == [[], []]
    assert source.heartbeat(source.connect("user=postgres")) == []
    source.app.execute("ALTER TABLE items ALTER id TYPE int USING 2")
    assert source.app.execute(query).fetchall() == []


def test_a_failed_snapshot_is_repeated_and_finally_stops_the_copies(source):
    source.admin.execute("SELECT debezium.snapshot('items')")
    assert [len(source.heartbeat()) for _ in range(15)] == [1, 0, 0] * 5
    source.admin.execute("SELECT debezium.heartbeat()")
    assert "failed repeatedly" in source.stops()[0]


def test_a_snapshot_gives_way_to_a_migration(source):
    source.app.execute("CREATE TABLE big AS SELECT generate_series(1, 60000) id")
    source.admin.execute("SELECT debezium.snapshot('big')")
    with source.app.transaction():
        source.app.execute("LOCK big")
        assert source.heartbeat() == []
    [signal] = source.heartbeat()
    with ThreadPoolExecutor() as pool, source.connect() as snapshot:
        snapshot.execute(f"BEGIN READ ONLY; DECLARE rows CURSOR FOR {signal['additional-conditions'][0]['filter']}")
        migration = pool.submit(source.app.execute, "ALTER TABLE big ADD n int")
        until(lambda: source.admin.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        with pytest.raises(psycopg.Error, match="gives way"):
            snapshot.execute("FETCH ALL rows")
        migration.result()


def test_the_index_of_a_replica_identity_is_not_dropped_concurrently(source):
    source.app.execute('CREATE UNIQUE INDEX "I" ON part (id); ALTER TABLE part REPLICA IDENTITY USING INDEX "I"')
    for name in ('"I"', 'IF EXISTS public."I" RESTRICT;'):
        with pytest.raises(psycopg.Error, match="REPLICA IDENTITY DEFAULT"):
            source.app.execute(f"DROP INDEX CONCURRENTLY {name}")
    source.app.execute("ALTER TABLE part REPLICA IDENTITY DEFAULT")
    source.app.execute('DROP INDEX CONCURRENTLY "I"')


def test_a_table_from_which_another_inherits_is_not_captured(source):
    source.app.execute("CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent)")
    with pytest.raises(psycopg.Error, match="inheriting tables"):
        source.admin.execute("SELECT debezium.snapshot('parent')")


def test_a_heartbeat_names_the_arrays_that_debezium_would_change(source):
    for migration, names in (
        ("ALTER TABLE items ADD a text[], ADD b uuid[], ADD c interval[], ADD d int[][]", b"bcd"),
        ("ALTER TABLE part REPLICA IDENTITY FULL", b"cd"),
    ):
        source.admin.execute(f"{migration}; SELECT debezium.heartbeat()")
        [named] = re.findall(r"heartbeat \S+ \S+ (.*), sz", source.changes())
        assert set(bytes.fromhex(named)) == set(names)


def test_a_heartbeat_names_the_columns_in_which_a_check_has_found_values_that_debezium_changes(source):
    source.app.execute("ALTER TABLE part REPLICA IDENTITY FULL")
    source.app.execute('ALTER TABLE items ADD "%" time, ADD b time[], ADD c int[], ADD d int[], ADD z timetz')
    for values, names in (
        ("'24:00', '{24:00}', '{{1}}', '[0:0]={1}'", b"%bcdz"),
        ("'00:00', '{23:00}', '{NULL}', '{}'", b"z"),
    ):
        source.app.execute(f'UPDATE items SET ("%", b, c, d) = ({values})')
        source.admin.execute("SELECT debezium.check_values('items'); SELECT debezium.heartbeat()")
        [named] = re.findall(r"heartbeat \S+ \S+ (.*), sz", source.changes())
        assert set(bytes.fromhex(named)) == set(names)
    assert any("changes values of public.items.c" in one for one in source.warnings)


def test_a_name_with_pattern_characters_gets_repeated_snapshots_or_is_refused(source):
    for name in ("a(b", "a)", "a[]", "a{", "a**", "(?a)", "a|*", r"a\y"):
        with pytest.raises(psycopg.Error, match="as a pattern"):
            source.admin.execute(f"""CREATE TABLE "{name}" (); SELECT debezium.snapshot('"{name}"')""")
    source.app.execute('CREATE TABLE "c++ (a) [1]" (n int)')
    source.admin.execute("""SELECT debezium.snapshot('"c++ (a) [1]"')""")
    assert [len(source.heartbeat()) for _ in range(4)] == [1, 0, 0, 1]


def test_migrations_and_heartbeats_do_not_wait_for_each_other(source):
    source.app.execute("CREATE TABLE more PARTITION OF items DEFAULT")
    other = source.connect()
    with source.app.transaction(), other.transaction(), source.admin.transaction():
        source.app.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; TRUNCATE part")
        source.admin.execute("SELECT debezium.heartbeat()")
        other.execute("TRUNCATE more; ALTER TABLE more REPLICA IDENTITY NOTHING")
        source.app.execute("ALTER TABLE part REPLICA IDENTITY NOTHING")
    assert len(source.stops()) == 2


def test_odd_names_stay_text(source):
    name = 'a\'; "b".%s(\\,) ü😀'
    quoted = '"' + name.replace('"', '""') + '"'
    source.app.execute(f'ALTER TABLE items RENAME TO {quoted}; ALTER TABLE part RENAME TO {quoted[:-1]}1"')
    source.admin.execute("SELECT debezium.snapshot(%s)", [quoted])
    [signal] = source.heartbeat()
    assert re.fullmatch(signal["data-collections"][0], f"public.{name}")
    source.app.execute(f"ALTER TABLE {quoted} DROP CONSTRAINT items_pkey; DELETE FROM {quoted}; TRUNCATE {quoted}")
    assert "magnetar public.a____b_._s________ stop" in source.changes()


def test_a_dump_can_be_restored_and_is_then_another_database(source):
    run, dsn = source.server.run, source.server.dsn
    run("pg_dump", f"{dsn} user=ann", "-Fc", "-f", "dump")
    source.admin.execute("CREATE DATABASE restored")
    assert run("pg_restore", "-d", f"{dsn} dbname=restored", "-j2", "dump") == ""
    restored = source.connect("dbname=restored")
    restored.execute("UPDATE items SET n = 2; SELECT debezium.heartbeat()")
    assert "restored or replaced" in restored.execute("SELECT cause FROM debezium.stops").fetchone()[0]


def test_the_owner_of_the_database_gains_no_rights_and_survives_broken_triggers(source):
    for statement in ("DROP FUNCTION debezium.inspect", "SELECT debezium.heartbeat()"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            source.app.execute(statement)
    source.admin.execute("DROP TABLE debezium.tables")
    source.app.execute("ALTER TABLE items ALTER id TYPE bigint; TRUNCATE part")
    assert "may miss this truncation" in source.warnings[-1]
    source.admin.execute("DROP SCHEMA debezium CASCADE; CREATE SCHEMA debezium AUTHORIZATION ann")
    source.warnings.clear()
    with pytest.raises(psycopg.Error, match="with your rights"):
        source.admin.execute(SCRIPT)
    source.admin.rollback()
