"""Sink for a table in a DuckDB file.

DuckDB allows only one process to open a file. The sink therefore keeps the file open only during a write, so that other
programs can read it between writes. Within this process, a lock serializes access.
"""

import os
import re
import secrets
import threading
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

import pyarrow as pa

from magnetar.pipelines.sinks import RowsRejected, SinkRejected, SinkUnavailable, checked_key, key_columns
from magnetar.pipelines.sinks.column_types import Column, matching_names, may_lose_values, needed_columns, wider_columns
from magnetar.pipelines.sinks.contents import Contents, observe
from magnetar.pipelines.sinks.duckdb_changes import TableChanges, registered
from magnetar.pipelines.sinks.duckdb_types import column_of, sql_type
from magnetar.pipelines.sinks.fitting import changes_of
from magnetar.pipelines.sinks.messages import conflict, missing_library, one_line
from magnetar.pipelines.sinks.new_fields import adding_fields
from magnetar.pipelines.sinks.ordering import Order
from magnetar.pipelines.sinks.sql import (
    NUMBERS,
    POSITION,
    ResultNumbers,
    find_inexact,
    quoted,
    quoted_list,
    quoted_table,
    select_ranks,
    with_positions,
)

if TYPE_CHECKING:
    import duckdb
    from duckdb.sqltypes import DuckDBPyType

OFFLINE: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
}
"""Settings that stop DuckDB from loading anything from the network."""

_GENERATED = """
SELECT column_name FROM duckdb_columns()
WHERE is_generated AND lower(table_name) = lower($2)
    AND (lower(schema_name) = lower($1) OR (schema_name = 'main' AND lower(database_name) = lower($1)))
"""
"""Lists the generated columns of a table. The first part of a table's name is a schema or the database."""

_HAS_COLLATION = "SELECT 1 FROM duckdb_tables() WHERE lower(table_name) = lower($1) AND sql ILIKE '%COLLATE%'"

_HAS_TRIGGER = "SELECT 1 FROM duckdb_triggers() WHERE lower(table_name) = lower($1)"

_REFUSED = re.compile(
    "not a valid DuckDB|version number|newer version|Permission denied|(Is|Not) a directory|[Cc]orrupt"
    "|constraint violat"
)
"""The messages of I/O and transaction errors for which retrying does not help."""

_one_at_a_time = threading.Lock()


class DuckDB:
    """A sink that writes rows to a table in a DuckDB file, creating the table if necessary.

    Example:
        DuckDB("shop.duckdb", "orders", key="order_id")
    """

    widens = True
    creates_empty = True
    pause_s = 0.0

    def __init__(self, file: str | os.PathLike[str], table: str, key: str | Sequence[str] | None = None) -> None:
        """Creates the sink.

        Args:
            file: The path of the database file.
            table: The table, as `name` or `schema.name`.
            key: The column or columns by which rows are replaced and deleted. By default, rows are appended.

        Raises:
            InvalidArgument: The table name or the key is not valid.
        """
        self._file, self.key = os.fspath(file), checked_key(key)
        self._table = quoted_table(table)
        self._name_parts = ["main", *table.split(".")][-2:]
        self.name = f"duckdb:{self._file}/{table}"

    def __repr__(self) -> str:
        return f"<DuckDB {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        if not os.path.exists(self._file):
            return 0
        with self._opened() as database:
            return self._numbers(database).last(writer)

    def columns(self, writer: str) -> list[Column]:
        """Returns the columns of the table, or an empty list if it does not exist. See `Sink`."""
        if not os.path.exists(self._file):
            return []
        with self._opened() as database:
            numbers = self._numbers(database)
            widens = numbers.has_writers() and numbers.is_created_by_sink()
            return [column._replace(widens=widens) for column in self._columns(database, self._types(database))]

    def _contents(self, writer: str) -> Contents:
        if not os.path.exists(self._file):
            return Contents.MISSING
        with self._opened() as database:
            return self._contents_in(database)

    def _contents_in(self, database: duckdb.DuckDBPyConnection) -> Contents:
        if not self._types(database):
            return Contents.MISSING
        return Contents.ROWS if database.execute(f"SELECT 1 FROM {self._table} LIMIT 1").fetchall() else Contents.EMPTY

    def write(self, writer: str, after: int, last: int, rows: pa.Table, deleted: Sequence[bool] | None = None) -> None:
        """Stores the rows, the deletions and the result number in one transaction. See `Sink.write`."""
        with self._opened(create=True) as database:
            observe(lambda: self._contents_in(database))
            has_triggers = self.key and database.execute(_HAS_TRIGGER, self._name_parts[1:]).fetchall()
            for order in [] if has_triggers else [Order.NET_EFFECT, Order.RUNS]:
                try:
                    return self._write(database, writer, after, last, rows, deleted, order)
                except RowsRejected as error:
                    # Only a foreign key can reject the net effect of valid changes, because all old rows go first.
                    if "foreign key" not in str(error):
                        raise
                    database.execute("ROLLBACK")
            return self._write(database, writer, after, last, rows, deleted, Order.ONE_BY_ONE)

    def _write(
        self,
        database: duckdb.DuckDBPyConnection,
        writer: str,
        after: int,
        last: int,
        rows: pa.Table,
        deleted: Sequence[bool] | None,
        order: Order,
    ) -> None:
        numbers = self._numbers(database)
        database.execute("BEGIN")
        types = self._types(database)
        if not types:
            numbers.mark_created_by_sink()
        elif not after and not numbers.has_writers():
            numbers.mark_created_by_user()
        if not numbers.advance(writer, after, last):
            raise conflict(self.name)
        columns = self._columns(database, types)
        with adding_fields(columns, rows) as fields:
            if self._prepare_table(database, types, columns, needed_columns(columns, fields, {}), rows, numbers):
                columns = self._columns(database, self._types(database))
            self._apply(database, columns, rows, deleted, order)

    def _numbers(self, database: duckdb.DuckDBPyConnection) -> ResultNumbers:
        numbers = ResultNumbers(database.execute, NUMBERS, self._table)
        numbers.create()
        return numbers

    def _types(self, database: duckdb.DuckDBPyConnection) -> dict[str, DuckDBPyType]:
        """Returns the type of each column, or an empty dict if the table does not exist."""
        import duckdb

        try:
            table = database.sql(f"FROM {self._table}")
        except duckdb.CatalogException:
            return {}
        return dict(zip(table.columns, table.types, strict=True))

    def _columns(self, database: duckdb.DuckDBPyConnection, types: dict[str, DuckDBPyType]) -> list[Column]:
        described = database.execute(f"DESCRIBE {self._table}").fetchall() if types else []
        generated = {name for (name,) in database.execute(_GENERATED, self._name_parts).fetchall()}
        collated = self._collated(database, types)
        return [
            column_of(name, types[name], default, nullable=null == "YES" and name not in generated)._replace(
                is_generated=name in generated, has_spellings=name in collated or types[name].id == "interval"
            )
            for name, _, null, _, default, _ in described
        ]

    def _collated(self, database: duckdb.DuckDBPyConnection, types: dict[str, DuckDBPyType]) -> list[str]:
        """Returns the key columns that may have a collation. DuckDB shows collations only in a table's definition."""
        texts = [
            name for name in matching_names(key_columns(self.key), types).values() if "VARCHAR" in str(types[name])
        ]
        return texts if texts and database.execute(_HAS_COLLATION, self._name_parts[1:]).fetchall() else []

    def _ranks(
        self, database: duckdb.DuckDBPyConnection, columns: Sequence[Column], keys: pa.Table
    ) -> Sequence[Hashable]:
        """Ranks keys in a temporary table, whose columns inherit the collations of the key columns."""
        empty = f"SELECT {quoted_list(keys.column_names)}, 0 AS {POSITION} FROM {self._table} LIMIT 0"
        source = registered(database, "_magnetar_keys", with_positions(keys), columns)
        database.execute(f"CREATE TEMP TABLE _magnetar_ranks AS {empty}")
        database.execute(f"INSERT INTO _magnetar_ranks {source}")
        return database.execute(select_ranks("_magnetar_ranks", keys.column_names)).fetchall()

    def _prepare_table(
        self,
        database: duckdb.DuckDBPyConnection,
        types: dict[str, DuckDBPyType],
        existing: Sequence[Column],
        needed: Sequence[Column],
        rows: pa.Table,
        numbers: ResultNumbers,
    ) -> bool:
        """Creates or alters the table as the rows require. Returns whether it changed anything."""
        if not existing:
            columns = ", ".join(f"{quoted(column.name)} {sql_type(column.type)}" for column in needed)
            database.execute(f"CREATE TABLE {self._table} ({columns})")
            return True
        changed = [column for column in needed if column not in existing] + [
            column
            for column in wider_columns(existing, rows)
            if numbers.is_created_by_sink()
            and not (may_lose_values(column.type) and database.execute(find_inexact(self._table, column)).fetchall())
        ]
        for column in changed:
            name, type = quoted(column.name), sql_type(column.type, types.get(column.name))
            change = f"ALTER {name} TYPE {type}" if column.name in types else f"ADD COLUMN {name} {type}"
            database.execute(f"ALTER TABLE {self._table} {change}")
        return bool(changed)

    def _apply(
        self,
        database: duckdb.DuckDBPyConnection,
        columns: Sequence[Column],
        rows: pa.Table,
        deleted: Sequence[bool] | None,
        order: Order,
    ) -> None:
        """Applies the rows and deletions, and commits. Raises RowsRejected."""
        import duckdb

        try:
            rank_keys = partial(self._ranks, database, columns)
            changes = changes_of(self.name, self.key, rows, deleted, columns, rank_keys=rank_keys)
            TableChanges(database, self._table, columns).apply(changes, order)
        except (duckdb.DataError, duckdb.IntegrityError, duckdb.InvalidInputException) as error:
            reason = one_line(error).partition(" LINE 1: ")[0]  # The rest quotes the sink's own statement.
            raise RowsRejected(f"{self.name}: {reason}") from None
        database.execute("COMMIT")

    @contextmanager
    def _opened(self, *, create: bool = False) -> Iterator[duckdb.DuckDBPyConnection]:
        try:
            import duckdb
        except ImportError:
            raise missing_library("DuckDB", "duckdb", "pipelines") from None
        try:
            with _one_at_a_time:
                if create and not os.path.exists(self._file):
                    self._create()
                with duckdb.connect(self._file, config=OFFLINE) as database:
                    yield database
        except (duckdb.IOException, duckdb.OutOfMemoryException, duckdb.TransactionException) as error:
            kind = SinkRejected if _REFUSED.search(str(error)) else SinkUnavailable
            raise kind(f"{self.name}: {one_line(error)}") from None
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
