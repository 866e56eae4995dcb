"""Sink for a PostgreSQL table. The last result number is stored in `_magnetar_results`, in the same schema.

The number is keyed by the target's name in the pipeline, not by the table. A DSN can be written in many ways, so
targets with different names may refer to the same table. Such targets number their results separately, and each needs
its own stored number.
"""

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pyarrow as pa

from magnetar.client._tooling.values import checked_name
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import RowsRejected, SinkRejected, SinkUnavailable, checked_key, key_columns
from magnetar.pipelines.sinks.column_types import Column, matching_names, may_lose_values, needed_columns, wider_columns
from magnetar.pipelines.sinks.contents import Contents, observe
from magnetar.pipelines.sinks.fitting import changes_of
from magnetar.pipelines.sinks.kept_columns import check_not_kept, checked_replace, mark_of, replaced_columns
from magnetar.pipelines.sinks.messages import conflict, missing_library, one_line
from magnetar.pipelines.sinks.postgres_changes import TableChanges
from magnetar.pipelines.sinks.postgres_types import (
    SUBSTITUTES,
    column_of,
    sql_type,
)
from magnetar.pipelines.sinks.sql import (
    NUMBERS,
    ResultNumbers,
    find_inexact,
    quoted,
    quoted_list,
    quoted_table,
)

if TYPE_CHECKING:
    import psycopg

DEFAULTS = {"connect_timeout": "10", "tcp_user_timeout": "30000", "application_name": "magnetar"}
"""Connection defaults. The timeouts (in seconds and milliseconds, respectively) detect a server that has vanished."""

NAME_BYTES_MAX = 63
"""The maximum length of a name in PostgreSQL, which truncates longer names."""

_OUTAGES = ("08", "25006", "25P03", "40", "53", "55006", "55P03", "57", "58030")
"""SQLSTATEs for which retrying can help: a lost connection, a standby, no resources, a lock, a shutdown, bad I/O."""
_REFUSED_AT_LOGIN = re.compile(
    r"authentication failed|no password supplied|(database|role) .* does not exist|pg_hba\.conf|not permitted to log in"
    r"|permission denied for database|unrecognized configuration parameter|invalid .*value|certificate verify failed"
)

_SETTINGS = """
SELECT
    CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'local', true) END,
    set_config('statement_timeout', '0', true),
    set_config('array_nulls', 'on', true),
    set_config('extra_float_digits', '3', true),
    CASE WHEN current_setting('transaction_timeout', true) <> '0' THEN set_config('transaction_timeout', '0', true) END,
    (SELECT NOT (relhastriggers OR relhasrules OR relhassubclass) FROM pg_class WHERE oid = to_regclass($1)),
    ARRAY(SELECT indisunique OR indisexclusion FROM pg_index WHERE indrelid = to_regclass($1))
"""
"""Prepares a write. The pipeline discards the results once they are committed, so the commit must be on disk. A write
that exceeds a timeout would be retried forever. NULL in an array must not become text, and the checks for rounding
need all digits of a float.

The last two values tell whether the rows can depend on each other. Foreign keys and deferrable constraints are
implemented as triggers.
"""

_UNLOGGED = """
SELECT bool_or(pg_relation_size(oid) = 0),
    (SELECT coalesce(extract(epoch FROM stats_reset) * 1e6, 0)::int8 FROM pg_stat_archiver)
FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
    AND oid IN (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1)))
"""
"""Returns whether an unlogged part of a table is empty (NULL if it has none), and when the server's statistics began.

A crash or a failover discards both the rows and the statistics, whereas TRUNCATE or a clean restart does not.
"""

_ROW_ERRORS = ("22", "23", "54000", "P0001")
"""SQLSTATEs that a single row can cause: a bad value, a constraint, an oversized index entry, a trigger's exception."""

_COLUMNS = """
WITH RECURSIVE types AS (
    SELECT attnum, atttypid AS type, atttypmod AS modifier, '' AS brackets, 0 AS depth FROM pg_attribute
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT attnum, typbasetype, typtypmod, CASE WHEN oid = type THEN brackets ELSE '[]' END, depth + 1
    FROM types JOIN pg_type ON oid IN (type, (SELECT typelem FROM pg_type WHERE oid = type AND typtype <> 'd'))
    WHERE typtype = 'd'
)
SELECT DISTINCT ON (attnum)
    attname,
    CASE WHEN type IN ('money'::regtype, 'money[]'::regtype)
        THEN replace(format_type(type, -1), 'money', format('money(%s)', scale(0::money::numeric)))
        ELSE format_type(type, modifier)
    END || brackets,
    'CAST((' || CASE WHEN attidentity <> ''
        THEN format('nextval(%L)', pg_get_serial_sequence($1, attname))
        ELSE coalesce(pg_get_expr(adbin, adrelid), pg_get_expr(typdefaultbin, 0))
    END || ') AS ' || format_type(atttypid, -1) || ')',
    attgenerated <> '',
    attcollation IN (SELECT oid FROM pg_collation WHERE NOT collisdeterministic)
        OR type IN (SELECT oid FROM pg_type WHERE typname IN ('citext', 'interval', 'inet', 'cidr', 'macaddr', 'jsonb'))
FROM types JOIN pg_attribute USING (attnum) JOIN pg_type ON pg_type.oid = atttypid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
WHERE attrelid = to_regclass($1) ORDER BY attnum, depth DESC
"""
"""Lists the name, type and default of each column of a table, whether it is generated, and `Column.has_spellings`.

A domain is replaced by its base type, also in an array. The type money gets the number of its fractional digits.
"""

_REQUIRED = "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass($1) AND (attnotnull OR attgenerated <> '')"

_IS_VISIBLE = """
SELECT relkind IN ('r', 'p') AND has_any_column_privilege(oid, 'SELECT') AND NOT row_security_active(oid)
FROM pg_class WHERE oid = to_regclass($1)
"""
"""Returns whether the role sees all rows of a table, or no row if the table does not exist."""

_NUMBERS_ACCESS = """
SELECT
    to_regclass($1) IS NOT NULL,
    has_table_privilege(to_regclass($2), 'SELECT'),
    coalesce((SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = to_regclass($3)), true)
"""
"""A query for three facts about the tables of result numbers.

They are: whether the target has a separate table, whether the role may read the shared table (NULL if that table is
missing), and whether the role owns the target table or is about to create it.
"""


class Postgres:
    """A sink that writes rows to a PostgreSQL table, creating the table if necessary.

    Example:
        Postgres("postgresql://shop@db.example/shop", "orders", key="order_id")
    """

    widens = True
    pause_s = 0.0
    _may_be_unlogged = False

    def __init__(
        self,
        dsn: str,
        table: str,
        key: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        replace: Sequence[str] = (),
    ) -> None:
        """Creates the sink.

        Args:
            dsn: A libpq connection string. If it has no password, libpq reads PGPASSWORD and ~/.pgpass.
            table: The table, as `name` or `schema.name`.
            key: The column or columns by which rows are replaced and deleted. The table must have a primary key or a
                unique index on them. By default, rows are appended.
            name: A name for the database within this pipeline. Needed if the pipeline writes to two databases that have
                the same name on different servers. Stored results are counted under this name, so keep the name when
                the database moves.
            replace: Columns that are reset in a replaced row if the new result has no field for them. Columns that
                appear in any result are always reset in this way. All other columns keep their values.

        Raises:
            InvalidArgument: `dsn` is not a string, or `table`, `key`, `name` or `replace` is not valid.
        """
        if not isinstance(dsn, str):
            raise InvalidArgument(
                f"dsn must be a string such as postgresql://ann@db.example/shop (type=`{type(dsn).__name__}`)"
            )
        self._dsn, self.key = dsn, checked_key(key)
        self._replace = checked_replace(replace, self.key)
        self._table = quoted_table(table)
        self._name_parts = table.split(".")
        database = _database(dsn) if name is None else checked_name("database", name)
        self.name = "postgres:" + "/".join(filter(None, (database, table)))

    def __repr__(self) -> str:
        return f"<Postgres {self.name}>"

    @property
    def creates_empty(self) -> bool:
        """A table is created with its primary key, which a query may supply only with its first row."""
        return self.key is not None

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        with self._connected() as database:
            numbers, exists = self._numbers(database)
            return numbers.last(writer) if exists else 0

    def columns(self, writer: str) -> list[Column]:
        """Returns the columns of the table, or an empty list if it does not exist. See `Sink`."""
        with self._connected() as database:
            numbers, exists = self._numbers(database)
            self._may_be_unlogged = self._check_unlogged(database, numbers if exists else None, writer)
            widens = exists and numbers.has_writers() and numbers.is_created_by_sink()
            required = {name for (name,) in database.execute(_REQUIRED, (self._table,))}
            return [one._replace(nullable=one.name not in required, widens=widens) for one in self._columns(database)]

    def _contents(self, writer: str) -> Contents:
        with self._connected() as database:
            return self._contents_in(database)

    def _contents_in(self, database: psycopg.Connection[Any], *, reads_rows: bool = True) -> Contents:
        if (found := database.execute(_IS_VISIBLE, (self._table,)).fetchone()) is None:
            return Contents.MISSING
        is_empty = reads_rows and found[0] and not database.execute(f"SELECT 1 FROM {self._table} LIMIT 1").fetchall()
        return Contents.EMPTY if is_empty else Contents.ROWS

    def write(self, writer: str, after: int, last: int, rows: pa.Table, deleted: Sequence[bool] | None = None) -> None:
        """Stores the rows, the deletions and the result number in one transaction. See `Sink.write`."""
        with self._connected() as database, database.transaction():
            [(*_, lacks_triggers, constraining)] = database.execute(_SETTINGS, (self._table,))
            is_plain = bool(lacks_triggers) and sum(constraining) <= 1  # The key has one index.
            numbers, has_numbers = self._numbers(database)
            columns = self._columns(database)
            is_ready = has_numbers and not self._alterations(database, columns, rows, numbers)
            if not is_ready:
                database.execute("SELECT pg_advisory_xact_lock(hashtext('magnetar'))")  # IF NOT EXISTS alone has races.
                numbers, has_numbers = self._numbers(database)
                columns = self._columns(database)
            # Other programs often consume and delete appended rows, whose remains would make each search slow.
            observe(lambda: self._contents_in(database, reads_rows=self.key is not None))
            if not has_numbers:
                numbers.create()
            if not columns or (not after and not numbers.has_writers()):
                self._check_names(self._name_parts)
                (numbers.mark_created_by_user if columns else numbers.mark_created_by_sink)()
            if not numbers.advance(writer, after, last):  # A concurrent writer blocks here until this one has finished.
                raise conflict(self.name)
            if not is_ready:
                for statement in self._alterations(database, columns, rows, numbers):
                    database.execute(statement)
                columns = self._columns(database)
            if self._may_be_unlogged:
                self._check_unlogged(database, numbers, writer, is_writing=True)
            table = TableChanges(database, self._table, columns, self.name, is_plain=is_plain)
            self._apply(table, columns, rows, deleted, numbers, writer)

    def _check_unlogged(
        self, database: psycopg.Connection[Any], numbers: ResultNumbers | None, writer: str, *, is_writing: bool = False
    ) -> bool:
        """Returns whether the table is unlogged. Raises SinkRejected if a crash has removed the writer's results."""
        [(is_empty, since_us)] = database.execute(_UNLOGGED, (self._table,))
        if is_empty is None or numbers is None:
            return is_empty is not None
        known_us = numbers.last(mark := f"{writer} unlogged")
        if is_empty and known_us not in (0, since_us):
            raise SinkRejected(
                f"{self.name}: a crash of PostgreSQL has emptied this unlogged table: run ALTER TABLE {self._table} "
                "SET LOGGED and write its results again with `magnetar pipelines reset`, or continue without them "
                f"after {numbers.deletion_of(mark)}"
            )
        if is_writing and known_us != since_us:
            numbers.advance(mark, known_us, since_us)
        return True

    def _numbers(self, database: psycopg.Connection[Any]) -> tuple[ResultNumbers, bool]:
        """Returns the target's result numbers, and whether their table exists.

        If the shared table belongs to another role, the owner of the target table uses a separate table. Any other role
        needs access to the shared table, which may hold numbers that were stored for the target under another role.
        """
        names = f"{NUMBERS}_{hashlib.sha256(self.name.encode()).hexdigest()[:12]}", NUMBERS
        separate, shared = (".".join(map(quoted, [*self._name_parts[:-1], name])) for name in names)
        [(has_separate, may_read, is_owner)] = database.execute(_NUMBERS_ACCESS, (separate, shared, self._table))
        if has_separate or (may_read is False and is_owner):
            return ResultNumbers(database.execute, separate, self.name), has_separate
        if may_read is False:
            raise SinkRejected(
                f"{self.name}: permission denied for the table that records which results have been written: "
                f"run GRANT SELECT, INSERT, UPDATE ON {shared} TO {quoted(database.info.user)}"
            )
        return ResultNumbers(database.execute, shared, self.name), may_read is not None

    def _columns(self, database: psycopg.Connection[Any]) -> list[Column]:
        """Returns the table's columns, or an empty list if the table does not exist.

        The NOT NULL check is left to PostgreSQL, because a trigger may fill in a missing value.
        """
        found = database.execute(_COLUMNS, (self._table,))
        return [
            column_of(name, type)._replace(default=default, is_generated=is_generated, has_spellings=has_spellings)
            for name, type, default, is_generated, has_spellings in found
        ]

    def _alterations(
        self, database: psycopg.Connection[Any], existing: Sequence[Column], rows: pa.Table, numbers: ResultNumbers
    ) -> list[str]:
        """Returns the statements that create or alter the table as the rows require."""
        added = needed_columns(existing, rows.schema, SUBSTITUTES)[len(existing) :]
        self._check_names([column.name for column in added])
        definitions = [f"{quoted(column.name)} {sql_type(column.type)}" for column in added]
        if not existing:
            names = matching_names(key_columns(self.key), rows.column_names)
            key = [f"PRIMARY KEY ({quoted_list(names[one] for one in key_columns(self.key) if one in names)})"]
            return [f"CREATE TABLE {self._table} ({', '.join(definitions + key if names else definitions)})"]
        changes = [f"ADD COLUMN {definition}" for definition in definitions] + [
            f"ALTER COLUMN {quoted(column.name)} TYPE {sql_type(column.type)}"
            for column in wider_columns(existing, rows)
            if numbers.is_created_by_sink() and self._keeps_values(database, column)
        ]
        return [f"ALTER TABLE {self._table} {change}" for change in changes]

    def _keeps_values(self, database: psycopg.Connection[Any], column: Column) -> bool:
        """Returns whether the stored values of a column fit its wider type.

        The table is locked, so that no other value is written before the type changes.
        """
        if not may_lose_values(column.type):
            return True
        database.execute(f"LOCK TABLE {self._table} IN SHARE ROW EXCLUSIVE MODE")
        return not database.execute(find_inexact(self._table, column)).fetchall()

    def _check_names(self, names: Sequence[str]) -> None:
        for name in names:
            if len(name.encode()) > NAME_BYTES_MAX:
                raise SinkRejected(
                    f"{self.name}: PostgreSQL truncates names to {NAME_BYTES_MAX} bytes: "
                    f"use a shorter name (name=`{name}`)"
                )

    def _apply(
        self,
        table: TableChanges,
        columns: Sequence[Column],
        rows: pa.Table,
        deleted: Sequence[bool] | None,
        numbers: ResultNumbers,
        writer: str,
    ) -> None:
        """Applies the rows and deletions. Raises RowsRejected or SinkRejected."""
        import psycopg

        try:
            replaced = replaced_columns(self.name, self._replace, columns)
            changes = changes_of(self.name, self.key, rows, deleted, columns, replaced=replaced, rank_keys=table.ranks)
            if changes.key and len(changes.rows):
                marks = numbers.writers()
                unmarked = [column for column in columns if mark_of(writer, column.name) not in marks]
                written = changes.rows.column_names
                check_not_kept(self.name, written, replaced, lambda name: mark_of(writer, name) in marks)
                for name in table.kept(unmarked, changes):
                    numbers.advance(mark_of(writer, name), 0, 1)
            table.apply(changes)
        except psycopg.Error as error:
            if (error.sqlstate or "").startswith(_ROW_ERRORS):
                raise RowsRejected(f"{self.name}: {one_line(error)}") from None
            raise

    @contextmanager
    def _connected(self) -> Iterator[psycopg.Connection[Any]]:
        try:
            import psycopg
            from psycopg.conninfo import conninfo_to_dict, make_conninfo
        except ImportError:
            raise missing_library("Postgres", "psycopg", "postgres") from None
        try:
            given = {name: str(value) for name, value in conninfo_to_dict(self._dsn).items()}
            options = make_conninfo(**{**DEFAULTS, **given, "client_encoding": "UTF8"})
        except psycopg.Error:  # Omit the error's own message, which may contain part of the password.
            raise SinkRejected(f"{self.name}: the dsn is not a valid libpq connection string") from None
        try:
            with psycopg.connect(
                options, autocommit=True, prepare_threshold=None, cursor_factory=psycopg.RawCursor
            ) as database:
                yield database
        except psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected:
            raise conflict(self.name) from None
        except psycopg.Error as error:
            text = one_line(error)
            if error.sqlstate:
                is_outage = error.sqlstate.startswith(_OUTAGES)
            else:
                is_outage = isinstance(error, psycopg.OperationalError) and not _REFUSED_AT_LOGIN.search(text)
            raise (SinkUnavailable if is_outage else SinkRejected)(f"{self.name}: {text}") from None


def _database(dsn: str) -> str:
    """Returns the database name in the DSN, or an empty string if there is none."""
    if "://" in dsn:
        return urlsplit(dsn).path.strip("/")
    named = re.search(r"\bdbname\s*=\s*('[^']*'|\S+)", dsn)
    return named[1].strip("'") if named else ""
