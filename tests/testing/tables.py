"""Creates each kind of table that a pipeline can write to, and reads it back with another engine.

pyiceberg is imported only where it is used, because the import takes a second and few test processes need it.
"""

import json
import re
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import duckdb

from magnetar import pipelines
from testing.postgres_server import PostgresServer

Rows = list[dict[str, Any]]


class Table:
    """A table `orders`. source: its sink as a program writes it."""

    def __init__(self, source: str, read: Callable[[], Rows]) -> None:
        self.source, self.read = source, read
        self.sink = self.make()

    def make(self) -> Any:
        """Another sink for the same table."""
        return eval(self.source, {name: getattr(pipelines, name) for name in pipelines.__all__})

    def ids(self) -> list[int]:
        return sorted(row["id"] for row in self.read())


def duckdb_table(folder: Path, key: str | None = None) -> Table:
    file = str(folder / "shop.duckdb")

    def read() -> Rows:
        with duckdb.connect(file) as database:
            return database.sql("FROM orders").to_arrow_table().to_pylist()

    return Table(f"DuckDB({file!r}, 'orders', {key!r})", read)


def parquet_table(folder: Path, key: str | None = None) -> Table:
    return Table(f"Parquet({str(folder / 'lake')!r})", lambda: _read([f"{folder}/lake/*.parquet"]))


def delta_table(folder: Path, key: str | None = None) -> Table:
    """Its log says which files belong to it."""

    def read() -> Rows:
        log = [json.loads(line) for path in sorted(folder.glob("delta/_delta_log/*.json")) for line in path.open()]
        removed = {action["remove"]["path"] for action in log if "remove" in action}
        files = [one["add"]["path"] for one in log if "add" in one and one["add"]["path"] not in removed]
        return _read([str(folder / "delta" / unquote(file)) for file in files])

    return Table(f"Delta({str(folder / 'delta')!r}, {key!r})", read)


def iceberg_table(folder: Path, key: str | None = None) -> Table:
    """Its manifests say which files belong to it. Their columns have other names if these are no words."""

    def read() -> Rows:
        from pyiceberg.catalog import load_catalog

        rows = _read([file.file.file_path for file in load_catalog().load_table("shop.orders").scan().plan_files()])
        return [{re.sub("_x([0-9A-F]+)", _character, name): value for name, value in row.items()} for row in rows]

    return Table(f"Iceberg('shop.orders', {key!r})", read)


def postgres_table(server: PostgresServer, key: str | None = None) -> Table:
    """In an empty database."""
    server.execute("DROP SCHEMA public CASCADE", "CREATE SCHEMA public")

    def read() -> Rows:
        rows = json.loads(server.execute("SELECT coalesce(json_agg(orders), '[]') FROM orders"))
        return [row | ({"at": datetime.fromisoformat(row["at"])} if row.get("at") else {}) for row in rows]

    return Table(f"Postgres({server.dsn!r}, 'orders', {key!r})", read)


FILES = {"duckdb": duckdb_table, "parquet": parquet_table, "delta": delta_table, "iceberg": iceberg_table}


def use_catalogue(folder: Path, monkeypatch: Any) -> None:
    """Give Iceberg a catalogue in this folder, for this process and those that it starts."""
    from pyiceberg.utils.config import Config

    monkeypatch.setenv("PYICEBERG_CATALOG__DEFAULT__URI", f"sqlite:///{folder}/catalogue.db")
    monkeypatch.setenv("PYICEBERG_CATALOG__DEFAULT__WAREHOUSE", f"file://{folder}/iceberg")
    monkeypatch.setattr("pyiceberg.catalog._ENV_CONFIG", Config())  # It was read when the module was imported.


def _read(files: list[str]) -> Rows:
    return duckdb.read_parquet(files, union_by_name=True).to_arrow_table().to_pylist()


def _character(code: re.Match[str]) -> str:
    return chr(int(code[1], 16))
