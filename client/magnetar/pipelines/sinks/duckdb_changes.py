"""Applies the rows and deletions of one write to a DuckDB table, within the caller's transaction."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import pyarrow as pa

from magnetar.pipelines.sinks.column_types import Column
from magnetar.pipelines.sinks.fitting import Changes
from magnetar.pipelines.sinks.ordering import Order
from magnetar.pipelines.sinks.sql import delete_keys, quoted, quoted_list, with_defaults

if TYPE_CHECKING:
    import duckdb


class TableChanges:
    """The statements for one table. They raise duckdb.Error."""

    def __init__(self, database: duckdb.DuckDBPyConnection, table: str, columns: Sequence[Column]) -> None:
        self._database, self._table, self._columns = database, table, columns

    def apply(self, changes: Changes, order: Order) -> None:
        if order is Order.NET_EFFECT:
            if changes.key:
                self._delete(changes.keys)
            self._insert(changes)
            return
        for step in changes.in_steps(order):
            if len(step.deleted):
                self._delete(step.deleted)
            else:
                (self._upsert if step.key else self._insert)(step)

    def _delete(self, keys: pa.Table) -> None:
        source = registered(self._database, "_magnetar_keys", keys, self._columns)
        self._database.execute(delete_keys(self._table, f"({source})", keys.column_names))

    def _source(self, changes: Changes) -> str:
        """Returns a subquery called `given` that has the rows with their defaults."""
        staged, selected = with_defaults(changes, self._columns)
        source = registered(self._database, "_magnetar_rows", staged, self._columns)
        return f"(SELECT {selected} FROM ({source})) AS given ({quoted_list(changes.rows.column_names)})"

    def _insert(self, changes: Changes) -> None:
        names = quoted_list(changes.rows.column_names)
        self._database.execute(f"INSERT INTO {self._table} ({names}) FROM {self._source(changes)}")

    def _upsert(self, changes: Changes) -> None:
        """Replaces whole rows, but assigns only the columns that change.

        DuckDB runs an assignment to an indexed or nested column as a deletion, which a foreign key forbids.
        """
        execute, written = self._database.execute, changes.rows.column_names
        columns = [one for one in self._columns if not one.is_generated]
        names = [quoted(one.name) for one in columns]
        values = ", ".join(
            f"{name if one.name in written else one.default or f'NULL::{one.declared}'} AS {name}"
            for name, one in zip(names, columns, strict=True)
        )
        execute(f"CREATE OR REPLACE TEMP TABLE _magnetar_given AS SELECT {values} FROM {self._source(changes)}")
        stored, given = f"{self._table} AS stored", "_magnetar_given AS given"
        matches = " AND ".join(f"stored.{name} = given.{name}" for name in map(quoted, changes.key))
        # Comparing bytes keeps a collation from hiding a change.
        differences = (
            f"bool_or(encode(stored.{one}::text) IS DISTINCT FROM encode(given.{one}::text))" for one in names
        )
        query = f"SELECT count(*), {', '.join(differences)} FROM {stored} JOIN {given} ON {matches}"
        [(count, *differs)] = execute(query).fetchall()
        assigned = [name for name, is_different in zip(names, differs, strict=True) if is_different]
        if assigned:
            updates = ", ".join(f"{name} = given.{name}" for name in assigned)
            execute(f"UPDATE {stored} SET {updates} FROM {given} WHERE {matches}")
        if not count or len(changes.rows) > 1:
            execute(f"INSERT INTO {self._table} ({', '.join(names)}) FROM {given} ANTI JOIN {stored} ON {matches}")


def registered(database: duckdb.DuckDBPyConnection, view: str, rows: pa.Table, columns: Sequence[Column]) -> str:
    """Registers rows as a view, and returns the query that selects them with the types of the table's columns."""
    database.register(view, rows)
    casts = {column.name: f"CAST({quoted(column.name)} AS {column.declared})" for column in columns}
    selected = ", ".join(f"{casts.get(name, quoted(name))} AS {quoted(name)}" for name in rows.column_names)
    return f"SELECT {selected} FROM {view}"
