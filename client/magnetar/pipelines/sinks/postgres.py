"""Sink for a PostgreSQL table. The last result number is stored in `_magnetar_results`, in the same schema.

The number is keyed by the target's name in the pipeline, not by the table. A DSN can be written in many ways, and
targets with different names number their results separately even if they refer to the same table.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pyarrow as pa

from magnetar.client._core.names import checked_name
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import JSON_TYPE, Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.fitting import in_utc, newest, one_line, quoted, quoted_table

if TYPE_CHECKING:
    import psycopg

DEFAULTS = {"connect_timeout": "10", "tcp_user_timeout": "30000", "application_name": "magnetar"}
"""Connection defaults. The timeouts (in seconds and milliseconds, respectively) detect a server that has vanished."""

NAME_BYTES_MAX = 63
"""PostgreSQL truncates longer names."""

_REFUSED = ("28", "3D", "54")
"""SQLSTATE classes for which retrying does not help: bad credentials, unknown database, limit exceeded."""
_REFUSED_AT_LOGIN = re.compile(r"authentication failed|no password supplied|(database|role) .* does not exist")

_TYPES = {
    pa.bool_(): "boolean",
    pa.int32(): "integer",
    pa.int64(): "bigint",
    pa.float64(): "double precision",
    pa.string(): "text",
    pa.date32(): "date",
}


class Postgres:
    """A sink that writes rows to a PostgreSQL table, creating the table if necessary.

    Example:
        Postgres("postgresql://shop@db.example/shop", "orders", key="order_id")
    """

    widens = True
    pause_s = 0.0

    def __init__(self, dsn: str, table: str, key: str | None = None, *, name: str | None = None) -> None:
        """Creates the sink.

        Args:
            dsn: A libpq connection string. If it has no password, libpq reads PGPASSWORD and ~/.pgpass.
            table: The table, as `name` or `schema.name`.
            key: The column by which a row replaces an earlier row. It must be unique in the table. By default, rows are
                appended.
            name: A name for the database within this pipeline. Needed if the pipeline writes to two databases that have
                the same name on different servers. Stored results are counted under this name, so keep it when the
                database moves.

        Raises:
            InvalidArgument: `dsn` is not a string, or `table` or `name` is not valid.
        """
        if not isinstance(dsn, str):
            raise InvalidArgument(
                f"a dsn is text, such as postgresql://ann@db.example/shop: type=`{type(dsn).__name__}`"
            )
        self._dsn, self.key = dsn, key
        self._table = quoted_table(table)
        self._numbers = quoted_table(f"{table.rpartition('.')[0]}._magnetar_results".lstrip("."))
        database = _database(dsn) if name is None else checked_name("database", name)
        self.name = "postgres:" + "/".join(filter(None, (database, table)))

    def __repr__(self) -> str:
        return f"<Postgres {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        with self._connected() as database:
            if not self._types(database, self._numbers):
                return 0
            found = database.execute(
                f"SELECT number FROM {self._numbers} WHERE writer = %s AND target = %s", (writer, self.name)
            ).fetchone()
            return 0 if found is None else int(found[0])

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one transaction. See `Sink.write`."""
        rows = in_utc(rows)
        with self._connected() as database:
            self._shape_table(database, rows.schema)
            with database.transaction():
                self._move(database, writer, after, last)
                if self.key is None:
                    _copy(database, self._table, rows)
                else:
                    self._merge(database, newest(rows, self.key), self.key)

    def _move(self, database: psycopg.Connection[Any], writer: str, after: int, last: int) -> None:
        """Advances the result number in the transaction that writes the rows. Raises Conflict unless it is `after`.

        A concurrent writer blocks until this transaction finishes.
        """
        at = (writer, self.name)
        database.execute(f"INSERT INTO {self._numbers} VALUES (%s, %s, 0) ON CONFLICT DO NOTHING", at)
        moved = database.execute(
            f"UPDATE {self._numbers} SET number = %s WHERE writer = %s AND target = %s AND number = %s",
            (last, *at, after),
        )
        if moved.rowcount == 0:
            raise Conflict(f"another write was faster: {self.name}")

    def _merge(self, database: psycopg.Connection[Any], rows: pa.Table, key: str) -> None:
        names = list(map(quoted, rows.column_names))
        changes = ", ".join(f"{name} = EXCLUDED.{name}" for name in names)
        columns = ", ".join(names)
        database.execute(
            f"CREATE TEMP TABLE _magnetar_rows ON COMMIT DROP AS SELECT {columns} FROM {self._table} LIMIT 0"
        )
        _copy(database, "_magnetar_rows", rows)
        database.execute(
            f"INSERT INTO {self._table} ({columns}) SELECT {columns} FROM _magnetar_rows "
            f"ON CONFLICT ({quoted(key)}) DO UPDATE SET {changes}"
        )

    def _shape_table(self, database: psycopg.Connection[Any], columns: pa.Schema) -> None:
        """Creates the target table and the table of result numbers if they are missing, and adds missing columns."""
        known = self._types(database, self._table)
        changes = [
            f"ADD COLUMN IF NOT EXISTS {quoted(field.name)} {_type(field)}"
            for field in columns
            if field.name not in known
        ] + [
            f"ALTER COLUMN {quoted(field.name)} TYPE double precision"
            for field in columns
            if pa.types.is_float64(field.type) and known.get(field.name) in ("bigint", "integer")
        ]
        if known and not changes and self._types(database, self._numbers):
            return
        for name in columns.names:
            if len(name.encode()) > NAME_BYTES_MAX:
                raise SinkRejected(
                    f"a name of PostgreSQL has at most {NAME_BYTES_MAX} bytes: {self.name} column=`{name}`"
                )
        key = "" if self.key is None else f", PRIMARY KEY ({quoted(self.key)})"
        types = ", ".join(f"{quoted(field.name)} {_type(field)}" for field in columns)
        with database.transaction():
            database.execute("SELECT pg_advisory_xact_lock(hashtext('magnetar'))")  # IF NOT EXISTS alone has races.
            database.execute(
                f"CREATE TABLE IF NOT EXISTS {self._numbers} "
                "(writer text, target text, number bigint, PRIMARY KEY (writer, target))"
            )
            database.execute(f"CREATE TABLE IF NOT EXISTS {self._table} ({types}{key})")
            if known and changes:
                database.execute(f"ALTER TABLE {self._table} {', '.join(changes)}")

    def _types(self, database: psycopg.Connection[Any], table: str) -> dict[str, str]:
        """Returns the type of each column, or an empty dict if the table does not exist."""
        found = database.execute(
            "SELECT attname, format_type(atttypid, NULL) FROM pg_attribute "
            "WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped",
            (table,),
        )
        return dict(found.fetchall())

    @contextmanager
    def _connected(self) -> Iterator[psycopg.Connection[Any]]:
        try:
            import psycopg
            from psycopg.conninfo import conninfo_to_dict, make_conninfo
        except ImportError:
            raise SinkRejected("Postgres() needs psycopg: pip install 'magnetar[postgres]'") from None
        try:
            given = {name: str(value) for name, value in conninfo_to_dict(self._dsn).items()}
            options = make_conninfo(**{**DEFAULTS, **given})
        except psycopg.Error:  # The error message may contain part of the password.
            raise SinkRejected(f"{self.name}: the dsn is not as libpq takes it") from None
        try:
            with psycopg.connect(options, autocommit=True) as database:
                yield database
        except (psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected):
            raise Conflict(f"another write was faster: {self.name}") from None
        except (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction) as error:
            text = one_line(error)
            refused = (error.sqlstate or "").startswith(_REFUSED) or _REFUSED_AT_LOGIN.search(text)
            raise (SinkRejected if refused else SinkUnavailable)(f"{self.name}: {text}") from None
        except psycopg.Error as error:
            raise SinkRejected(f"{self.name}: {one_line(error)}") from None


def _database(dsn: str) -> str:
    """Returns the database name in the DSN, or an empty string if there is none."""
    if "://" in dsn:
        return urlsplit(dsn).path.strip("/")
    named = re.search(r"\bdbname\s*=\s*('[^']*'|\S+)", dsn)
    return named[1].strip("'") if named else ""


def _type(field: pa.Field) -> str:
    """PostgreSQL's type for a column."""
    if field.metadata == JSON_TYPE or pa.types.is_nested(field.type):
        return "jsonb"
    if pa.types.is_timestamp(field.type):
        return "timestamptz"
    if pa.types.is_decimal(field.type):
        return f"numeric({field.type.precision}, {field.type.scale})"
    return _TYPES.get(field.type, "text")


def _copy(database: psycopg.Connection[Any], table: str, rows: pa.Table) -> None:
    columns = [_values(rows.column(name)) for name in rows.column_names]
    names = ", ".join(map(quoted, rows.column_names))
    with database.cursor().copy(f"COPY {table} ({names}) FROM STDIN") as copy:
        for row in zip(*columns, strict=True):
            copy.write_row(row)


def _values(column: pa.ChunkedArray) -> list[Any]:
    values: list[Any] = column.to_pylist()
    if not pa.types.is_nested(column.type):
        return values
    return [None if value is None else json.dumps(value, default=str) for value in values]
