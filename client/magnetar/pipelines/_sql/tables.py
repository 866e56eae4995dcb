"""Tables of a pipeline: SQL sees the newest row of each key of a topic.

The rows are in the pipeline's state, since their topic may delete them. DuckDB has a copy.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN, TIME, TopicColumns, to_rows
from magnetar.pipelines._model.functions import InputRow, StepFailed, key_text
from magnetar.pipelines._model.steps import TableInput
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import PipelineState

KEY = f"{OWN}key"
NULL = b"null"
"""Kafka Connect publishes this for a deleted row if its converter writes JSON without schemas."""

LOADED_ROWS = 10_000
"""Number of state rows that are converted to columns at once."""


class Table:
    """The newest rows of one topic, in the state and in DuckDB."""

    def __init__(self, of: TableInput, state: PipelineState, connection: duckdb.DuckDBPyConnection) -> None:
        self._of = of
        self._state = state
        self._space = f"table/{of.topic}"
        self._connection = connection
        self._stored = quoted(f"_table_{of.name}")
        self._schema: pa.Schema | None = None
        self._has_keys = False
        """Whether the rows in the state are known to be keyed by the current `key` column."""
        self.versions = pa.table({})
        """The rows of the last change, with KEY. INDEX is each row's position among the rows passed to `change`."""

    def load(self, columns: TopicColumns) -> None:
        """Loads the rows of the state into DuckDB. Raises InvalidArgument if the key column is missing."""
        if self._of.key is not None and self._of.key not in columns.types:
            raise InvalidArgument(
                f"{self._of.name} has no column {self._of.key}, which is its key: columns=`{', '.join(columns.types)}`"
            )
        self._schema = None
        for table, keys, _ in self._stored_rows(columns):
            column = None if self._has_keys else self._of.key
            if column is not None and keys != list(map(key_text, table[column].to_pylist())):
                self._change_keys(column, columns)
                self._has_keys = True
                self.load(columns)
                return
            self._insert(table, keys)
        self._has_keys = True

    def _stored_rows(self, columns: TopicColumns) -> Iterator[tuple[pa.Table, list[str], list[StateRow]]]:
        """Yields the stored rows with their keys in chunks. There is always at least one chunk."""
        stored, is_first = iter(self._state.rows(self._space).items()), True
        while (some := list(islice(stored, LOADED_ROWS))) or is_first:
            is_first = False
            table, _ = to_rows(columns, [InputRow(row.value, event_time_us=row.event_time_us) for _, row in some])
            kept = [some[index] for index in table[INDEX].to_pylist()]
            yield table, [key for key, _ in kept], [row for _, row in kept]

    def _change_keys(self, column: str, columns: TopicColumns) -> None:
        """Re-keys rows that an earlier run stored under another key. Otherwise, an update would duplicate a row."""
        newest: dict[str, StateRow] = {}
        for table, _, rows in self._stored_rows(columns):
            for key, row in zip(map(key_text, table[column].to_pylist()), rows, strict=True):
                if key is not None and (key not in newest or _time(newest[key]) <= _time(row)):
                    newest[key] = row
        for former in list(self._state.rows(self._space)):
            self._state.put(self._space, former, None)
        for key, row in newest.items():
            self._state.put(self._space, key, row)

    def change(self, columns: TopicColumns, rows: Sequence[InputRow]) -> tuple[TopicColumns, list[tuple[int, str]]]:
        """Applies new rows, each replacing the row with the same key. An empty payload or `null` deletes its key.

        Returns:
            The columns, which a fraction may have widened, and the index and reason for each row that does not fit.
        """
        if any(row.payload == NULL for row in rows):
            rows = [row._replace(payload=b"") if row.payload == NULL else row for row in rows]
        full = [index for index, row in enumerate(rows) if row.payload]
        table, failed = to_rows(columns, [rows[index] for index in full])
        dead = [(full[index], reason) for index, reason in failed]
        places = {full[index]: at for at, index in enumerate(table[INDEX].to_pylist())}
        values = table[self._of.key].to_pylist() if self._of.key else None
        keys: dict[int, str] = {}
        newest: dict[str, int | None] = {}
        """The position of each key's newest row in the table, or None if the key is deleted."""
        for index, row in enumerate(rows):
            if row.payload and index not in places:
                continue
            place = places.get(index)
            key = _text(row.key) if values is None or place is None else key_text(values[place])
            if key is None:
                dead.append((index, f"it has no {self._of.key or 'key'}, which a row of {self._of.name} needs"))
                continue
            newest[key] = place
            if place is not None:
                keys[place] = key
            time = row.event_time_us if row.event_time_us is not None else row.publish_time_us
            self._state.put(self._space, key, StateRow(row.payload, event_time_us=time) if row.payload else None)
        self.versions = _with_keys(table, full, keys)
        widened = columns.widened_by(table)
        if widened != columns:
            self.load(widened)
        else:
            kept = {key: place for key, place in newest.items() if place is not None}
            self._delete(list(newest))
            self._insert(table.take(pa.array(kept.values(), pa.int64())), list(kept))
        return widened, sorted(dead)

    def _insert(self, table: pa.Table, keys: list[str]) -> None:
        new = table.drop_columns([INDEX, TIME]).append_column(KEY, pa.array(keys, pa.string()))
        self._connection.register("_new", new)
        if self._schema is None:
            self._schema = new.schema
            self._execute(f"CREATE OR REPLACE TABLE {self._stored} AS FROM _new")
            self._execute(
                f"CREATE OR REPLACE VIEW {quoted(self._of.name)} AS SELECT * EXCLUDE ({KEY}) FROM {self._stored}"
            )
        elif keys:
            self._execute(f"INSERT INTO {self._stored} BY NAME FROM _new")
        self._connection.unregister("_new")

    def _delete(self, keys: list[str]) -> None:
        self._connection.register("_gone", pa.table({KEY: pa.array(keys, pa.string())}))
        self._execute(f"DELETE FROM {self._stored} WHERE {KEY} IN (SELECT {KEY} FROM _gone)")
        self._connection.unregister("_gone")

    def _execute(self, statement: str) -> None:
        """Raises StepFailed."""
        try:
            self._connection.execute(statement)
        except (duckdb.OutOfMemoryException, duckdb.TransactionException) as error:
            reason = str(error).partition("\n")[0]
            raise StepFailed(f"tables need more room: --memory gives more: {reason}: table=`{self._of.name}`") from None


def _with_keys(table: pa.Table, full: Sequence[int], keys: Mapping[int, str]) -> pa.Table:
    """Adds the column KEY to a table and maps INDEX back to the original rows.

    Args:
        full: The original position of each row from which the table was built.
        keys: The key for each position in the table.
    """
    kept = table.take(pa.array(keys, pa.int64()))
    indexes = pa.array([full[index] for index in kept[INDEX].to_pylist()], pa.int64())
    kept = kept.set_column(kept.column_names.index(INDEX), INDEX, indexes)
    return kept.append_column(KEY, pa.array(keys.values(), pa.string()))


def _time(row: StateRow) -> int:
    return row.event_time_us or 0


def _text(key: str | bytes | None) -> str | None:
    return f"\0{key.hex()}" if isinstance(key, bytes) else key
