"""The SQL that the DuckDB and PostgreSQL sinks share: quoted names, and the table of result numbers.

The table of result numbers also records whether a target table was created by the user. A sink widens a numeric column
only in a table that a sink created. Tables that earlier versions wrote to have no such record, and count as created by
a sink.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks.column_types import Column
from magnetar.pipelines.sinks.fitting import Changes

NUMBERS = "_magnetar_results"

POSITION = "_magnetar_position"

EXACT_INTEGER_MAX = 1 << 53
"""A double represents every integer up to this size exactly."""

_ORIGIN = ""
"""A reserved writer name. Its row has the number 1 if the user created the target table."""


def quoted(name: str) -> str:
    """Quotes a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def quoted_list(names: Iterable[str]) -> str:
    return ", ".join(map(quoted, names))


def quoted_table(table: str) -> str:
    """Quotes a table name such as `orders` or `sales.orders` for SQL. Raises InvalidArgument."""
    parts = table.split(".") if isinstance(table, str) else []
    if not 1 <= len(parts) <= 2 or not all(parts) or "\0" in table:
        raise InvalidArgument(f"table must be `name` or `schema.name` (table=`{table}`)")
    return ".".join(map(quoted, parts))


def delete_keys(table: str, keys: str, names: Sequence[str]) -> str:
    """Returns the statement that deletes each row of a table whose key is in the table `keys`."""
    matches = " AND ".join(f"stored.{name} = gone.{name}" for name in map(quoted, names))
    return f"DELETE FROM {table} AS stored USING {keys} AS gone WHERE {matches}"


def with_positions(keys: pa.Table) -> pa.Table:
    return keys.append_column(POSITION, pa.array(range(len(keys)), pa.int64()))


def select_ranks(keys: str, names: Sequence[str]) -> str:
    """Returns the query that ranks each key of the table `keys`, in the order of its POSITION column."""
    return f"SELECT dense_rank() OVER (ORDER BY {quoted_list(names)}) FROM {keys} ORDER BY {POSITION}"


def with_defaults(changes: Changes, columns: Sequence[Column]) -> tuple[pa.Table, str]:
    """Returns the rows to stage, and the expressions that select them with a default for each missing value.

    The staged rows have an additional boolean column for each column whose default is needed.
    """
    rows, selected = changes.rows, {name: quoted(name) for name in changes.rows.column_names}
    for index, column in enumerate(columns):
        if column.name in changes.missing:
            flag = f"_magnetar_missing_{index}"
            rows = rows.append_column(flag, changes.missing[column.name])
            selected[column.name] = f"CASE WHEN {flag} THEN {column.default} ELSE {quoted(column.name)} END"
    return rows, ", ".join(selected.values())


def find_inexact(table: str, column: Column) -> str:
    """Returns the query that finds a stored number that is too large for the new double or decimal type of a column."""
    type, name = column.type, quoted(column.name)
    limit = 10 ** (type.precision - type.scale) if pa.types.is_decimal(type) else EXACT_INTEGER_MAX + 1
    return f"SELECT 1 FROM {table} WHERE {name} <= -{limit} OR {name} >= {limit} LIMIT 1"


class ResultNumbers:
    """The rows of one target in the table of result numbers, within the caller's transaction.

    Args:
        execute: Runs a statement whose parameters are `$1`, `$2` and so on.
        table: The quoted name of the table of result numbers.
    """

    def __init__(self, execute: Callable[[str, Sequence[Any]], Any], table: str, target: str) -> None:
        self._execute, self._table, self._target = execute, table, target

    def create(self) -> None:
        columns = "writer text, target text, number bigint, PRIMARY KEY (writer, target)"
        self._execute(f"CREATE TABLE IF NOT EXISTS {self._table} ({columns})", ())

    def last(self, writer: str) -> int:
        query = f"SELECT number FROM {self._table} WHERE writer = $1 AND target = $2"
        found = self._execute(query, (writer, self._target)).fetchone()
        return 0 if found is None else int(found[0])

    def advance(self, writer: str, after: int, last: int) -> bool:
        """Sets a writer's number to `last` if it is `after`, and returns whether it was."""
        if not after:
            self._insert(writer, 0)
        statement = (
            f"UPDATE {self._table} SET number = $1 WHERE writer = $2 AND target = $3 AND number = $4 RETURNING 1"
        )
        return bool(self._execute(statement, (last, writer, self._target, after)).fetchall())

    def deletion_of(self, writer: str) -> str:
        """Returns the statement with which an operator removes a number."""
        writer, target = (one.replace("'", "''") for one in (writer, self._target))
        return f"DELETE FROM {self._table} WHERE writer = '{writer}' AND target = '{target}'"

    def has_writers(self) -> bool:
        """Returns whether any pipeline has written to the target."""
        return bool(self._execute(f"SELECT 1 FROM {self._table} WHERE target = $1 LIMIT 1", (self._target,)).fetchall())

    def writers(self) -> set[str]:
        """Returns the names that have a number for the target."""
        found = self._execute(f"SELECT writer FROM {self._table} WHERE target = $1", (self._target,)).fetchall()
        return {writer for (writer,) in found}

    def mark_created_by_user(self) -> None:
        self._insert(_ORIGIN, 1)

    def mark_created_by_sink(self) -> None:
        self._execute(f"UPDATE {self._table} SET number = 0 WHERE writer = $1 AND target = $2", (_ORIGIN, self._target))

    def is_created_by_sink(self) -> bool:
        return not self.last(_ORIGIN)

    def _insert(self, writer: str, number: int) -> None:
        statement = f"INSERT INTO {self._table} VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
        self._execute(statement, (writer, self._target, number))
