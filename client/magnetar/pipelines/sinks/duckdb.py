"""Sink for a table in a DuckDB file.

DuckDB allows only one process to open a file. The sink therefore keeps the file open only during a write, so that other
programs can read it between writes. Within this process, a lock serializes access.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import pyarrow as pa

from magnetar.pipelines.sinks import JSON_TYPE, Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.fitting import fitted, newest, one_line, quoted, quoted_table

if TYPE_CHECKING:
    import duckdb

OFFLINE: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
}
"""Settings that stop DuckDB from loading anything from the network."""

_one_at_a_time = threading.Lock()


NUMBERS = (
    "CREATE TABLE IF NOT EXISTS _magnetar_results "
    "(writer VARCHAR, target VARCHAR, number BIGINT, PRIMARY KEY (writer, target))"
)
"""Creates the table that stores the last result number for each target table and writer."""


class DuckDB:
    """A sink that writes rows to a table in a DuckDB file, creating the table if necessary.

    Example:
        DuckDB("shop.duckdb", "orders", key="order_id")
    """

    widens = True
    pause_s = 0.0

    def __init__(self, file: str | os.PathLike[str], table: str, key: str | None = None) -> None:
        """Creates the sink.

        Args:
            file: The path of the database file.
            table: The table, as `name` or `schema.name`.
            key: The column by which a row replaces an earlier row. By default, rows are appended.

        Raises:
            InvalidArgument: The table name is not valid.
        """
        self._file, self.key = os.fspath(file), key
        self._table = quoted_table(table)
        self.name = f"duckdb:{self._file}/{table}"

    def __repr__(self) -> str:
        return f"<DuckDB {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        if not os.path.exists(self._file):
            return 0
        with self._opened() as database:
            database.execute(NUMBERS)
            found = database.execute(
                "SELECT number FROM _magnetar_results WHERE writer = ? AND target = ?", [writer, self._table]
            ).fetchone()
            return 0 if found is None else int(found[0])

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one transaction. See `Sink.write`."""
        with self._opened(create=True) as database:
            database.execute(NUMBERS)
            database.execute("BEGIN")
            self._move(database, writer, after, last)
            database.execute(f"CREATE TABLE IF NOT EXISTS {self._table} ({_columns(database, rows.schema)})")
            rows = self._shaped(database, rows)
            database.register("_results", rows)
            names = ", ".join(map(quoted, rows.column_names))
            if self.key is not None:
                key = quoted(self.key)
                database.execute(f"DELETE FROM {self._table} WHERE {key} IN (SELECT {key} FROM _results)")
            database.execute(f"INSERT INTO {self._table} ({names}) SELECT {names} FROM _results")
            database.execute("COMMIT")

    def _move(self, database: duckdb.DuckDBPyConnection, writer: str, after: int, last: int) -> None:
        """Advances the result number in the transaction that writes the rows. Raises Conflict unless it is `after`."""
        database.execute("INSERT INTO _magnetar_results VALUES (?, ?, 0) ON CONFLICT DO NOTHING", [writer, self._table])
        moved = database.execute(
            "UPDATE _magnetar_results SET number = ? WHERE writer = ? AND target = ? AND number = ? RETURNING number",
            [last, writer, self._table, after],
        )
        if not moved.fetchall():
            raise Conflict(f"another write was faster: {self.name}")

    def _shaped(self, database: duckdb.DuckDBPyConnection, rows: pa.Table) -> pa.Table:
        """Adds missing columns to the table, and returns the rows cast to the table's types."""
        if self.key is not None:
            rows = newest(rows, self.key)
        table = self._schema(database)
        for field in rows.schema:
            if field.name not in table.names:
                database.execute(f"ALTER TABLE {self._table} ADD COLUMN {_columns(database, [field])}")
            elif pa.types.is_int64(table.field(field.name).type) and pa.types.is_float64(field.type):
                database.execute(f"ALTER TABLE {self._table} ALTER {quoted(field.name)} TYPE DOUBLE")
        return fitted(self.name, rows, self._schema(database))

    def _schema(self, database: duckdb.DuckDBPyConnection) -> pa.Schema:
        return database.sql(f"SELECT * FROM {self._table} LIMIT 0").to_arrow_table().schema

    @contextmanager
    def _opened(self, *, create: bool = False) -> Iterator[duckdb.DuckDBPyConnection]:
        try:
            import duckdb
        except ImportError:
            raise SinkRejected("DuckDB() needs duckdb: pip install 'magnetar[pipelines]'") from None
        try:
            with _one_at_a_time:
                if create and not os.path.exists(self._file):
                    self._create()
                with duckdb.connect(self._file, config=OFFLINE) as database:
                    yield database
        except (duckdb.IOException, duckdb.OutOfMemoryException, duckdb.TransactionException) as error:
            raise SinkUnavailable(f"{self.name}: {one_line(error)}") from None
        except duckdb.Error as error:
            raise SinkRejected(f"{self.name}: {one_line(error)}") from None

    def _create(self) -> None:
        """Creates the file atomically. On a full disk, DuckDB would leave a partial file that it cannot open again."""
        import duckdb

        aside = f"{self._file}.{secrets.token_hex(8)}"
        try:
            duckdb.connect(aside, config=OFFLINE).close()
            # If another process won the race, the file exists. Without hard links, `_opened` creates it.
            with suppress(OSError):
                os.link(aside, self._file)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(aside)


def _columns(database: duckdb.DuckDBPyConnection, fields: pa.Schema | list[pa.Field]) -> str:
    """Returns the column definitions for CREATE TABLE."""
    types = database.from_arrow(pa.schema(fields).empty_table()).types
    return ", ".join(
        f"{quoted(field.name)} {'JSON' if field.metadata == JSON_TYPE else type}"
        for field, type in zip(fields, types, strict=True)
    )
