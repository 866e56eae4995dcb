"""Random statements and migrations run in PostgreSQL, while the mirror and a pipeline are killed at random.

After each round, every copy equals the table, or the pipeline has stopped with an error that names a column. The copies
are then built again, and must equal the table. A seed determines the statements, but not where the kills fall.
`make suite NAME=migrations` runs more seeds.
"""

import json
import os
import random
import re
import subprocess
import time
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal

import duckdb
import psycopg
import pyarrow as pa
import pytest
from deltalake import DeltaTable, QueryBuilder

from testing.forked_server import ForkedServer

FIRST, SEEDS, ROUNDS = (
    int(os.environ.get(f"MIGRATION_{name}", n)) for name, n in (("FIRST", 1), ("SEEDS", 2), ("ROUNDS", 1))
)
RUN_S = 120
JSONB = psycopg.postgres.types["jsonb"].oid

VALUES = {
    "int": ["0", "1", "-7"],
    "bigint": ["1", "9007199254740993"],
    "numeric(9,2)": ["2.50", "3"],
    "numeric": ["0.5", "12", "0.000001"],
    "float8": ["0.25", "4"],
    "boolean": ["true", "false"],
    "text": ["1", "cafe", "2025-01-01", "", random.Random(0).randbytes(3000).hex()],
    "date": ["2025-01-01"],
    "timestamptz": ["2025-01-01", "2025-05-01 12:00:00.5+02"],
    "jsonb": ["42", '"a"', '{"a": [1, null]}'],
    "interval": ["2 seconds", "-1 mon 3 days"],
    "bytea": ["\\x00ff"],
    "int[]": ["{1,NULL}", "{}"],
}
SINKS = {
    "duckdb": "DuckDB('copy.duckdb', '{name}', key=['k1', 'k2'])",
    "delta": "Delta('{name}', key=['k1', 'k2'])",
    "postgres": "Postgres({dsn!r}, '{name}', key=['k1', 'k2'])",
}


class Application:
    """Writes to the table and migrates it."""

    def __init__(self, shop, chance):
        self.shop, self.chance, self.count = shop, chance, 3
        self.types = {f"v{number}": chance.choice([*VALUES]) for number in range(self.count)}
        columns = ", ".join(f"{name} {type}" for name, type in self.types.items())
        self.sql(f"CREATE TABLE t (k1 int, k2 int, {columns}, PRIMARY KEY (k1, k2)); INSERT INTO t VALUES (9, 9)")

    def sql(self, statement):
        print(re.sub(r"\w{100,}", "...", statement))
        self.shop.sql(statement)

    def value(self, type):
        return self.chance.choice(["NULL", *(f"'{one}'" for one in VALUES[type] * 2)])

    def write(self):
        name, (k1, k2) = self.chance.choice([*self.types]), (self.chance.randrange(4) for _ in range(2))
        names, values = '", "'.join(self.types), ", ".join(map(self.value, self.types.values()))
        statements = {
            f'INSERT INTO t (k1, k2, "{names}") VALUES ({k1}, {k2}, {values})': 20,
            f'UPDATE t SET "{name}" = {self.value(self.types[name])} WHERE k2 = {k2}': 8,
            f"UPDATE t SET k2 = {k2} WHERE k1 = '{k1}'": 4,
            f"DELETE FROM t WHERE k1 = '{k1}'": 4,
            "TRUNCATE t; INSERT INTO t (k1, k2) VALUES (9, 9)": 1,
        }
        with suppress(psycopg.errors.UniqueViolation):
            self.sql(*self.chance.choices([*statements], [*statements.values()]))

    def migrate(self):
        choice, self.count = self.chance.choice, self.count + 1
        name, new, type = choice([*self.types]), f"v{self.count}", choice([*VALUES])
        others = {other: one for other, one in self.types.items() if other != name}
        key = choice(["int", "text", "numeric(9,0)", "float8"])
        retype = f'ALTER "{name}" DROP DEFAULT, ALTER "{name}" TYPE'
        change, types = choice([
            (f"ADD {new} {type} DEFAULT {self.value(type)}", self.types | {new: type}),
            (f'DROP "{name}", ADD {new} {type}', others | {new: type}),
            (f'RENAME "{name}" TO {new}', others | {new: self.types[name]}),
            (f'RENAME "{name}" TO "{name.swapcase()}"', others | {name.swapcase(): self.types[name]}),
            (f"{retype} {type} USING {self.value(type)}", others | {name: type}),
            (f"{retype} text", others | {name: "text"}),
            (f"ALTER k1 TYPE {key} USING k1::{key}", self.types),
            (f"DROP CONSTRAINT t_pkey, ADD PRIMARY KEY ({choice(['k1, k2', 'k2, k1'])})", self.types),
            (f"REPLICA IDENTITY {choice(['FULL', 'DEFAULT'])}", self.types),
        ])  # fmt: skip
        self.sql(f"ALTER TABLE t {change}")
        self.types = types


def comparable(value):
    """Gives a value the same form in each type that holds it exactly, because a copy keeps the types of its columns."""
    if isinstance(value, list):
        return json.dumps(value)
    if isinstance(value, bytes):
        return value.hex()
    with suppress(ArithmeticError):
        return str(Decimal({"true": 1, "false": 0}.get(str(value).lower(), str(value))).normalize())
    with suppress(ValueError):
        found = datetime.fromisoformat(str(value))
        return str(found.astimezone(UTC) if found.tzinfo else found.replace(tzinfo=UTC))
    return value


def table_of(rows):
    """A column that the source has dropped must be NULL, which counts as missing."""
    return sorted(
        sorted((name.lower(), comparable(one)) for name, one in row.items() if one is not None) for row in rows
    )


class Copies:
    """The commands that fill the copies, each in a process of its own."""

    def __init__(self, shop, server, folder, kinds, query):
        self.query = query
        self.shop, self.server, self.folder, self.kinds, self.name = shop, server, folder, kinds, shop.name
        self.mirror, self.pipeline = ("mirror", "run", shop.name, shop.dsn, "--table=t"), ("run", "steps.py")

    def start(self, command, **options):
        return ForkedServer([*command, "--server", self.server], cwd=self.folder, **options)

    def finish(self, *command):
        """Returns the error of a command, or an empty string."""
        with self.start(command, stderr=subprocess.PIPE, text=True) as process:
            try:
                text = process.communicate(timeout=RUN_S)[1]
            finally:
                process.kill()
        print(text)
        assert "Traceback" not in text
        return text.splitlines()[-1] if process.returncode else ""

    def build(self):
        self.name += "x"
        lines = [
            "from magnetar.pipelines import *",
            f"pipeline = Pipeline('{self.name}')",
            f"pipeline.stream('{self.shop.topic}', name='t')" if self.query == "FROM t" else "",
        ]
        lines += [
            f"pipeline.sql('{self.query}', name='{kind}', to={SINKS[kind].format(name=self.name, dsn=self.shop.dsn)})"
            for kind in self.kinds
        ]
        (self.folder / "steps.py").write_text("\n".join(lines))
        assert not self.finish(*self.pipeline, "--no-wait")

    def in_postgres(self, table):
        with psycopg.connect(self.shop.dsn, row_factory=psycopg.rows.dict_row) as database:
            for type in ("jsonb", "interval"):
                database.adapters.register_loader(type, psycopg.types.string.TextLoader)
            return database.execute(f"TABLE {table}").fetchall()

    def json_columns(self, table):
        with psycopg.connect(self.shop.dsn) as database:
            return {
                one.name.lower() for one in database.execute(f"TABLE {table}").description if one.type_code == JSONB
            }

    def rows(self, kind):
        if kind == "postgres":
            # An array's column is jsonb in the copy. If the source changes it to a date, that is a JSON string there.
            rows, kept = self.in_postgres(self.name), self.json_columns(self.name) - self.json_columns("t")
            for row in rows:
                strings = [name for name, one in row.items() if name.lower() in kept and (one or "").startswith('"')]
                row.update({name: json.loads(row[name]) for name in strings})
            return rows
        if kind == "delta":
            query = QueryBuilder().register("t", DeltaTable(self.folder / self.name)).execute("SELECT * FROM t")
            return pa.table(query.read_all()).to_pylist()
        with duckdb.connect(self.folder / "copy.duckdb") as database:
            return database.sql(f"FROM {self.name}").to_arrow_table().to_pylist()


def work_amid_kills(application, copies, chance):
    running = {command: copies.start(command) for command in (copies.mirror, copies.pipeline)}
    try:
        for turn in range(24):
            (application.migrate if turn % 10 == 6 else application.write)()
            time.sleep(chance.uniform(0, 0.2))
            if turn == 15:
                running[command := chance.choice([*running])].kill()
                running[command].wait()
                running[command] = copies.start(command)
    finally:
        for process in running.values():
            process.kill()
            process.wait()


ON_EACH_SEED = pytest.mark.parametrize(
    ("postgres", "seed"),
    [(("debian", "newest")[seed % 2], seed) for seed in range(FIRST, FIRST + SEEDS)],
    indirect=["postgres"],
)


@pytest.mark.timeout(ROUNDS * 3 * RUN_S)
@ON_EACH_SEED
@pytest.mark.parametrize("form", ["stream", pytest.param("table", marks=pytest.mark.long)])
async def test_each_copy_equals_its_table_or_stops_with_a_clear_error(shop, server, tmp_path, seed, form):
    chance = random.Random(seed)
    application = Application(shop, chance)
    kinds = [*SINKS] if seed % 4 in (1, 2) else [chance.choice([*SINKS])]
    copies = Copies(shop, server, tmp_path, kinds, "FROM t" if form == "stream" else f"FROM {shop.topic}")
    await shop.run()
    copies.build()
    for _ in range(ROUNDS):
        work_amid_kills(application, copies, chance)
        assert not copies.finish(*copies.mirror, "--no-wait")
        if error := copies.finish(*copies.pipeline, "--no-wait"):
            assert re.search(r"\b[kvV]\d+ .*(change|declare)", error)
            assert not copies.finish("pipelines", "delete", copies.name)
            await shop.client.admin.topics.compact(shop.topic, wait=True)
            copies.build()
        for kind in copies.kinds:
            assert table_of(copies.rows(kind)) == table_of(copies.in_postgres("t")), kind
    assert not [one for one in await shop.client.admin.topics.list() if shop.topic in one and one.endswith(".dead")]
    shop.sql("UPDATE t SET k2 = k2", "DELETE FROM t")


PARTITIONED = "PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF t FOR VALUES FROM (0) TO (100)"
DETOURS = {
    "columns": [
        "ALTER TABLE t ADD y int; UPDATE t SET y = {n}; ALTER TABLE t DROP y; ALTER TABLE t ADD y int",
        "ALTER TYPE e RENAME VALUE 'a' TO 'z'; UPDATE t SET n = {n}; ALTER TYPE e RENAME VALUE 'z' TO 'a'",
        "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET n = {n}; ALTER TABLE t ADD PRIMARY KEY (id)",
        "ALTER TABLE t ADD g int GENERATED ALWAYS AS (id) STORED; MIRROR; ALTER TABLE t ALTER g DROP EXPRESSION",
    ],
    "partitions": [
        "ALTER TABLE t DETACH PARTITION part; UPDATE part SET n = {n}; "
        "ALTER TABLE t ATTACH PARTITION part FOR VALUES FROM (0) TO (100)",
        "CREATE TABLE brief PARTITION OF t DEFAULT; INSERT INTO t VALUES ({n}); DROP TABLE brief",
    ],
    "schema": [
        "ALTER TABLE t SET UNLOGGED; UPDATE t SET n = {n}; ALTER TABLE t SET LOGGED",
        "ALTER TABLE t SET SCHEMA public; UPDATE public.t SET n = {n}; ALTER TABLE public.t SET SCHEMA {schema}",
        "ALTER PUBLICATION {slot} DROP TABLES IN SCHEMA {schema}; UPDATE t SET n = {n}; "
        "ALTER PUBLICATION {slot} ADD TABLES IN SCHEMA {schema}",
    ],
}
"""Migrations whose outcome does not show that rows have changed. The mirror runs only after them, and at MIRROR."""


@pytest.mark.timeout(3 * RUN_S)
@ON_EACH_SEED
async def test_a_stopped_mirror_misses_no_migration_that_was_undone(shop, seed):
    chance, is_partitioned = random.Random(seed), seed % 4 in (0, 1)
    shop.sql(
        "CREATE TYPE e AS ENUM ('a')",
        f"CREATE TABLE t (id int PRIMARY KEY, n int, v e DEFAULT 'a') {PARTITIONED * is_partitioned}",
        "INSERT INTO t VALUES (99)",
    )
    detours = DETOURS["columns"] + DETOURS["partitions"] * is_partitioned
    if seed % 4 == 2:  # The trigger cannot take a table without a key out of such a publication.
        shop.sql(f"CREATE PUBLICATION {shop.slot} FOR TABLES IN SCHEMA {shop.name}")
        detours = [one for one in detours if "t_pkey" not in one] + DETOURS["schema"]
    writes = ["INSERT INTO t VALUES ({}) ON CONFLICT (id) DO UPDATE SET n = 0", "DELETE FROM t WHERE id = {}"]
    await shop.run()
    for n, detour in enumerate(chance.sample(detours, len(detours)), 100):
        before, after = (chance.choice(writes).format(chance.randrange(3)) for _ in range(2))
        role = f"SET session_replication_role = {chance.choice(['origin', 'replica'])}"
        statements = f"{before}; {detour}; {after}".format(n=n, schema=shop.name, slot=shop.slot)
        for some in statements.split("; MIRROR; "):
            shop.sql(role, *chance.choice([[some], some.split("; ")]))
            await shop.run()
        assert await shop.is_equal(), statements
