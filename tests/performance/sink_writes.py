"""Compares the speed of writes to plain tables in PostgreSQL and DuckDB with that of a released commit."""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pyarrow as pa

from magnetar.pipelines import DuckDB, Postgres

sys.path.insert(0, str(Path(__file__).parents[1]))
from testing.postgres_server import postgres_server
from testing.released_version import RELEASED, released_environment

RATIO_MIN = 0.95
WRITES = 12


def measure(dsn: str, folder: str, count: int) -> dict[str, float]:
    """Returns the rows per second of each sink. The writes insert, replace and delete rows."""
    name, rates = f"t{os.getpid()}", {}
    for sink in (Postgres(dsn, name, key="id"), DuckDB(f"{folder}/{name}.duckdb", "t", key="id")):
        durations = []
        for turn in range(WRITES):
            ids = range(turn * count // 2, turn * count // 2 + count)
            rows = pa.table({"id": ids, "name": list(map(str, ids)), "price": [turn / 4] * count})
            deleted, began = [id % 20 == turn for id in ids], time.perf_counter()
            sink.write("w", turn * count, (turn + 1) * count, rows, deleted)
            durations.append(time.perf_counter() - began)
        rates[type(sink).__name__] = count / statistics.median(durations)
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default=RELEASED)
    parser.add_argument("--rows", type=int, default=10_000, help="rows in each write")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(*options.measure, options.rows)))
        return
    with tempfile.TemporaryDirectory() as folder, postgres_server() as server:
        versions = [os.environ, os.environ | released_environment(Path(folder), options.against)]
        command = [sys.executable, __file__, "--rows", str(options.rows), "--measure", server.dsn, folder]
        runs = [
            [json.loads(subprocess.check_output(command, env=one)) for one in versions] for _ in range(options.rounds)
        ]
    ratios = {name: statistics.median(new[name] / old[name] for new, old in runs) for name in runs[0][0]}
    for name, ratio in ratios.items():
        print(f"{name}: {ratio:.2f} times the rate of {options.against}")
    sys.exit(min(ratios.values()) < RATIO_MIN)


if __name__ == "__main__":
    main()
