"""Mirrors PostgreSQL under pgbench while processes are killed, and compares the copies in DuckDB and Delta with it.

`make mirror-test` runs this as root, with Debian's `postgresql`. The mirror, the pipeline that writes the copies, the
Magnetar server and PostgreSQL are killed in turn. The first kill hits the snapshot. Besides pgbench's own transactions,
a second script changes keys, deletes rows and keeps long values. The tables are also truncated and get new columns.
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import duckdb
import psycopg
from deltalake import DeltaTable

sys.path.insert(0, str(Path(__file__).parents[1]))

from magnetar.client import LATEST, MagnetarError
from magnetar.client.sync import connect
from magnetar.pipelines._mirror.state import Position
from testing.ports import free_ports
from testing.postgres_server import PROGRAMS, PostgresServer, postgres_server

OPTIONS = "-c wal_level=logical"
WAIT_S = 900
KEYS = {
    "pgbench_accounts": "aid",
    "pgbench_branches": "bid",
    "pgbench_tellers": "tid",
    "pgbench_history": "hid",
    "notes": "id",
}
VICTIMS = ("mirror", "pipeline", "mirror", "server", "mirror", "pipeline", "mirror", "postgres", "mirror", "mirror")
DDL = {
    4: "ALTER TABLE notes ADD COLUMN rank int",
    6: "TRUNCATE pgbench_history, notes",
    10: "ALTER TABLE pgbench_tellers ADD COLUMN fee numeric(9,2) DEFAULT 1.25",
    12: "UPDATE notes SET rank = id",
}
"""The statement that follows the kill with each number."""

NOTES = r"""
\set id random(1, 200)
\set other random(1, 200)
INSERT INTO notes (id, n, body) SELECT :id, 0, string_agg(md5(random()::text), '') FROM generate_series(1, 200)
  ON CONFLICT (id) DO UPDATE SET n = notes.n + 1;
DELETE FROM notes WHERE id = :other AND :other % 3 = 0;
UPDATE notes SET id = -id WHERE id = :id AND NOT EXISTS (SELECT FROM notes WHERE id = - :id);
DELETE FROM notes WHERE id = - :other AND :other % 2 = 0;
"""

PIPELINE = """
from magnetar.pipelines import Delta, DuckDB, Pipeline

pipeline = Pipeline("copies")
for table, key in {keys}.items():
    lake = Delta(f"lake/{{table}}", key=key)
    lake.pause_s = 3.0
    pipeline.stream(f"bank.public.{{table}}", name=table)
    pipeline.sql(f"SELECT * FROM {{table}}", to=DuckDB("copy.duckdb", table, key=key), name=f"duckdb-{{table}}")
    pipeline.sql(f"SELECT * FROM {{table}}", to=lake, name=f"delta-{{table}}")
"""


class Processes:
    """The processes of a run, by name. Each writes to its own log in the folder."""

    def __init__(self, folder: Path, postgres: PostgresServer, rate: int) -> None:
        self.folder, self._running = folder, dict[str, subprocess.Popen[bytes]]()
        port = free_ports(1)[0]
        self.server = f"127.0.0.1:{port}"
        magnetar, tables = [sys.executable, "-m", "magnetar"], [f"--table={name}" for name in KEYS]
        load = ["-n", "-c2", f"-R{rate}", f"-T{4 * WAIT_S}", "--max-tries=5", "-btpcb-like@4", "-fnotes.sql@1"]
        self._commands = {
            "server": [*magnetar, "standalone", "--data-dir=data", f"--port={port}", "--http-port=0", "--no-console"],
            "mirror": [*magnetar, "mirror", "run", "bank", postgres.dsn, *tables, "--server", self.server],
            "pipeline": [*magnetar, "run", "copies.py", "--server", self.server],
            "pgbench": [str(PROGRAMS / "pgbench"), *load, postgres.dsn],
        }

    def start(self, name: str, *options: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen([*self._commands[name], *options], cwd=self.folder, stdout=log, stderr=log)
        self._running[name] = process
        return process

    def kill(self, *names: str) -> None:
        for name in names or list(self._running):
            process = self._running.pop(name)
            process.kill()
            process.wait()

    def check(self) -> None:
        for name, process in self._running.items():
            if name != "pgbench" and process.poll() is not None:
                sys.exit(f"{name} has ended by itself:\n{self.log(name)}")

    def finish(self, name: str) -> None:
        """Replaces a process by a run that ends when it has caught up."""
        self.kill(name)
        if self.start(name, "--no-wait").wait(WAIT_S):
            sys.exit(f"{name} has failed:\n{self.log(name)}")
        del self._running[name]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()[-3000:]

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            self.check()
            assert time.monotonic() < deadline, f"no progress:\n{self.log('mirror')}"
            time.sleep(0.05)


def published(server: str, table: str) -> int:
    with suppress(MagnetarError), connect(server, timeout=2) as client:
        return client.admin.topics.describe(f"bank.public.{table}").shards[0].end_offset
    return 0


def kill_in_turn(processes: Processes, postgres: PostgresServer, kills: int, chance: random.Random) -> None:
    server, seen = processes.server, 0
    for name in ("server", "pgbench", "mirror"):
        processes.start(name)
    processes.wait_until(lambda: published(server, "pgbench_accounts") > 0)
    for number in range(kills):
        if (victim := VICTIMS[number % len(VICTIMS)]) == "postgres":
            postgres.stop()
            processes.kill("pgbench")
            postgres.start(OPTIONS)
            processes.start("pgbench")
        else:
            processes.kill(victim)
            processes.start(victim)
        print(f"kill {number + 1}: {victim}", flush=True)
        if number in DDL:
            postgres.execute(DDL[number])
        # Each kill hits a mirror that is publishing.
        processes.wait_until(lambda: published(server, "pgbench_branches") > 0)
        seen = max(seen, published(server, "pgbench_branches"))
        processes.wait_until(lambda seen=seen: published(server, "pgbench_branches") > seen + 20)
        if not number:
            processes.start("pipeline")
        time.sleep(chance.uniform(0, 4))
        processes.check()


def differences(processes: Processes, postgres: PostgresServer) -> list[str]:
    found = []
    with psycopg.connect(postgres.dsn) as source, duckdb.connect(processes.folder / "copy.duckdb") as copy:
        for table, key in KEYS.items():
            cursor = source.execute(f"SELECT * FROM {table} ORDER BY {key}")
            expected, names = cursor.fetchall(), [column.name for column in cursor.description or ()]
            lake = DeltaTable(processes.folder / "lake" / table).to_pyarrow_dataset().to_table()
            for kind, rows in (("DuckDB", copy.table(table)), ("Delta", copy.from_arrow(lake))):
                if rows.select(*names).order(key).fetchall() != expected:
                    found.append(f"{table} differs in {kind}")
            with connect(processes.server) as client, client.reader(f"bank.public.{table}", stop=LATEST) as reader:
                places = [(Position.parse(one.properties["postgres.position"]), one.key) for one in reader]
            if len({*places}) < len(places) or any(first[0] > second[0] for first, second in pairwise(places)):
                found.append(f"the topic of {table} has a change twice or out of order")
            print(json.dumps({"table": table, "rows": len(expected), "messages": len(places)}))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--rate", type=int, default=100, help="transactions per second")
    parser.add_argument("--accounts", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="magnetar-mirror-")))
        postgres = stack.enter_context(postgres_server(options=OPTIONS))
        postgres.run("pgbench", "-iq", f"-s{-(-options.accounts // 100_000)}", postgres.dsn)
        postgres.execute(
            f"DELETE FROM pgbench_accounts WHERE aid > {options.accounts}",
            "ALTER TABLE pgbench_history ADD hid bigserial PRIMARY KEY",
            "CREATE TABLE notes (id int PRIMARY KEY, n int, body text)",
        )
        (folder / "notes.sql").write_text(NOTES)
        (folder / "copies.py").write_text(PIPELINE.format(keys=KEYS))
        processes = Processes(folder, postgres, options.rate)
        stack.callback(processes.kill)
        kill_in_turn(processes, postgres, options.kills, random.Random(options.seed))
        processes.kill("pgbench")
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'"
        processes.wait_until(lambda: postgres.execute(query) == "0\n")
        processes.finish("mirror")
        processes.finish("pipeline")
        print(f"snapshots of tables: {(folder / 'mirror.log').read_text().count(': copied ')}")
        if found := differences(processes, postgres):
            sys.exit("\n".join([*found, processes.log("mirror"), processes.log("pipeline")]))
    print(f"after {options.kills} kills, the copies in DuckDB and Delta equal PostgreSQL")


if __name__ == "__main__":
    main()
