"""Tables of a pipeline: SQL sees the newest row of each key of a topic.

The rows are stored in the pipeline's state, because retention may delete them from their topic. DuckDB holds a copy for
the queries.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN, TIME, TopicColumns, to_rows
from magnetar.pipelines._model.converters import to_array
from magnetar.pipelines._model.deletions import named_values
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.json_values import DELETIONS, from_json, key_text
from magnetar.pipelines._model.steps import TableInput
from magnetar.pipelines._model.value_types import ValueType, quoted
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import SOURCE_KEYS, PipelineState
from magnetar.pipelines._state.table_order import put_if_newer

KEY = f"{OWN}key"

LOADED_ROWS = 10_000
"""Number of state rows that are converted to columns at once."""


class Table:
    """The newest rows of one topic, in the state and in DuckDB.

    Args:
        is_joined: Whether DuckDB needs the rows. Running queries that read no stream use only the changes of the table.
    """

    def __init__(
        self,
        of: TableInput,
        state: PipelineState,
        connection: duckdb.DuckDBPyConnection,
        report: Callable[[str], None],
        *,
        is_joined: bool = True,
    ) -> None:
        self._of, self._report, self._is_joined = of, report, is_joined
        self._unloaded: TopicColumns | None = None
        """The columns of the table if DuckDB does not have its rows yet."""
        self._unfit: dict[str, str] = {}
        """The reason for each stored row that does not fit the columns, by key."""
        self._reported_unfit = 0
        self._state = state
        self._space = f"table/{of.topic}"
        self._connection = connection
        self._stored = quoted(f"_table_{of.name}")
        self._schema: pa.Schema | None = None
        self._has_keys = False
        """Whether the rows in the state are known to be keyed by the current `key` column."""
        self._has_reported_deletion = False
        self.versions = pa.table({})
        """The rows of the last change, with KEY. INDEX is each row's position among the rows passed to `change`."""
        self.newest = pa.table({})
        """The newest row of each key in the last change, without KEY."""
        self.changed_keys: dict[int, str] = {}
        """The keys that the last change replaced or deleted, by the position of the last row that did so."""

    def use(self, columns: TopicColumns) -> None:
        """Sets the columns. Call `load` before a query runs. Raises InvalidArgument if the key column is missing."""
        if self._of.key is not None and self._of.key not in columns.types:
            raise InvalidArgument(
                f"{self._of.name} has no column {self._of.key}, which is its key: columns=`{', '.join(columns.types)}`"
            )
        self._schema, self._unloaded = None, columns
        self._insert(to_rows(columns, [])[0], [])
        if not self._has_keys:
            self.load()

    def load(self) -> None:
        """Loads the rows of the state into DuckDB if the columns have changed."""
        columns, self._unloaded = self._unloaded, None
        if columns is None or (self._has_keys and not self._is_joined):
            return
        for table, keys, _ in self._stored_rows(columns):
            column = None if self._has_keys else self._of.key
            if column is not None and keys != list(map(_key_of, table[column].to_pylist())):
                self._change_keys(column, columns)
                self._has_keys = True
                self.use(columns)
                self.load()
                return
            self._insert(table, keys)
        self._has_keys = True
        if not columns.is_mirrored and self._of.topic not in self._state.rows(SOURCE_KEYS):
            # After a change of type, a mirror replaces its rows. Only those that remain are worth a report.
            self.report_unfit()

    def report_unfit(self) -> None:
        """Reports the stored rows that do not fit the columns, if there are more of them than at the last call."""
        reported, self._reported_unfit = self._reported_unfit, len(self._unfit)
        if len(self._unfit) > reported:
            self._report(
                f"queries do not see {len(self._unfit):,} stored rows of a table: declare a type that fits them, or "
                f"publish them again ({next(iter(self._unfit.values()))}; table=`{self._of.name}`)"
            )

    def check_complete(self) -> None:
        """Raises StepFailed if a join would miss rows of a mirrored table, which has changed the type of a column."""
        self.load()
        for reason in self._unfit.values():
            raise StepFailed(
                f"a join would miss {len(self._unfit):,} stored rows of a table: restart the pipeline when the mirror "
                f"has finished its snapshot, or declare a type that fits them ({reason}; table=`{self._of.name}`)"
            )

    def widened(self, columns: TopicColumns) -> TopicColumns:
        """Returns the columns with the fields of the stored rows, which earlier releases did not always add."""
        return columns.with_new(InputRow(row.value) for row in self._state.rows(self._space).values())

    def rows(self, columns: TopicColumns) -> Iterator[tuple[pa.Table, list[str]]]:
        """Yields the rows of the table with their keys, in chunks."""
        return ((table, keys) for table, keys, _ in self._stored_rows(columns))

    def _stored_rows(self, columns: TopicColumns) -> Iterator[tuple[pa.Table, list[str], list[StateRow]]]:
        """Yields the stored rows that fit the columns with their keys, in chunks."""
        stored, self._unfit = iter(self._state.rows(self._space).items()), {}
        while some := list(islice(stored, LOADED_ROWS)):
            rows = [InputRow(row.value, event_time_us=row.event_time_us) for _, row in some]
            table, unfit = to_rows(columns, rows, stored=True)
            self._unfit |= {some[index][0]: reason for index, reason in unfit}
            kept = [some[index] for index in table[INDEX].to_pylist()]
            yield table, [key for key, _ in kept], [row for _, row in kept]

    def _change_keys(self, column: str, columns: TopicColumns) -> None:
        """Re-keys rows that an earlier run stored under another key. Otherwise, an update would duplicate a row."""
        newest: dict[str, StateRow] = {}
        readable: list[str] = []
        for table, keys, rows in self._stored_rows(columns):
            readable += keys
            for key, row in zip(map(_key_of, table[column].to_pylist()), rows, strict=True):
                if key is not None and (key not in newest or _time(newest[key]) <= _time(row)):
                    newest[key] = row
        for former in readable:
            self._state.put(self._space, former, None)
        for key, row in newest.items():
            self._state.put(self._space, key, row)

    def change(self, rows: Sequence[InputRow], table: pa.Table) -> list[tuple[int, str]]:
        """Applies new rows, each replacing the row with the same key. A deletion removes its key.

        Args:
            table: The rows that fit the columns, as `to_rows` returns them.

        Returns:
            The index and reason for each row that has no key.
        """
        dead: list[tuple[int, str]] = []
        places = {index: at for at, index in enumerate(table[INDEX].to_pylist())}
        values = table[self._of.key].to_pylist() if self._of.key else None
        keys: dict[int, str] = {}
        newest: dict[str, int | None] = {}
        """The position of each key's newest row in the table, or None if the key is deleted."""
        last: dict[str, int] = {}
        for index, row in enumerate(rows):
            place = places.get(index)
            if place is None and row.payload not in DELETIONS:
                continue
            if values is None:
                key = self._message_key(row)
            elif place is None:
                key = self._deleted_key(row, table[self._of.key].type)
            else:
                key = _key_of(values[place])
            if key is None:
                dead.append((index, f"the row has no {self._of.key or 'key'}, which the table {self._of.name} needs"))
                continue
            if place is not None:
                keys[place] = key
            if self._store(key, row, is_deletion=place is None):
                newest[key], last[key] = place, index
                self._unfit.pop(key, None)
        self.versions = table.take(pa.array(keys, pa.int64())).append_column(KEY, pa.array(keys.values(), pa.string()))
        kept = {key: place for key, place in newest.items() if place is not None}
        self.newest = table.take(pa.array(kept.values(), pa.int64()))
        self.changed_keys = {index: key for key, index in last.items()}
        if self._unloaded is None and self._is_joined:
            self._delete(list(newest))
            self._insert(self.newest, list(kept))
        return dead

    def _store(self, key: str, row: InputRow, *, is_deletion: bool) -> bool:
        """Applies a row to the state. Returns False if a row of another partition has superseded it."""
        time = row.event_time_us if row.event_time_us is not None else row.publish_time_us
        stored = None if is_deletion else StateRow(row.payload, event_time_us=time)
        if row.first_published_us is not None:
            return put_if_newer(self._state, self._of.topic, key, stored, row.first_published_us, row.shard)
        self._state.put(self._space, key, stored)
        return True

    def _deleted_key(self, row: InputRow, type: ValueType) -> str | None:
        """Returns the key that a deletion removes from a table whose key column has this type."""
        key, stored = self._message_key(row), self._state.rows(self._space)
        if key is None or key in stored:
            return key
        key = _normalized_key(key, type)
        if key not in stored and not self._has_reported_deletion:
            self._has_reported_deletion = True
            self._report(
                f"a deletion matches no row of a table: to delete a row, the message key must be the value of its "
                f"column {self._of.key} (table=`{self._of.name}` {row.described})"
            )
        return key

    def _message_key(self, row: InputRow) -> str | None:
        if self._of.key is not None and (values := named_values(row.key, [self._of.key])):
            return _key_of(values[self._of.key])
        return f"\0{row.key.hex()}" if isinstance(row.key, bytes) else row.key

    def _insert(self, table: pa.Table, keys: list[str]) -> None:
        new = table.drop_columns([INDEX, TIME]).append_column(KEY, pa.array(keys, pa.string()))
        self._connection.register("_new", new)
        if self._schema is None:
            self._schema = new.schema
            self._execute(f"CREATE OR REPLACE TABLE {self._stored} AS FROM _new")
            self._execute(
                f"CREATE OR REPLACE VIEW {quoted(self._of.name)} AS SELECT * EXCLUDE ({KEY}) FROM {self._stored}"
            )
        elif keys and self._is_joined:
            self._execute(f"INSERT INTO {self._stored} BY NAME FROM _new")
        self._connection.unregister("_new")

    def _delete(self, keys: list[str]) -> None:
        self._connection.register("_gone", pa.table({KEY: pa.array(keys, pa.string())}))
        self._execute(f"DELETE FROM {self._stored} WHERE {KEY} IN (SELECT {KEY} FROM _gone)")
        self._connection.unregister("_gone")

    def _execute(self, statement: str) -> None:
        """Executes a statement that changes the table. Raises StepFailed if DuckDB runs out of memory."""
        try:
            self._connection.execute(statement)
        except (duckdb.OutOfMemoryException, duckdb.TransactionException) as error:
            reason = str(error).partition("\n")[0]
            raise StepFailed(
                f"tables need more memory: increase --memory ({reason}; table=`{self._of.name}`)"
            ) from None


def _key_of(value: object) -> str | None:
    """Returns the key for a value of the key column. An integer keeps the same key when its column becomes DOUBLE."""
    return key_text(int(value) if isinstance(value, float) and value.is_integer() else value)


def _normalized_key(text: str, type: ValueType) -> str:
    """Returns the key of the row whose key column was written as this text, such as `1.50` or a UUID in upper case."""
    candidates = [text]
    with suppress(ValueError, RecursionError):
        candidates.append(from_json(text))
    keys = map(_key_of, to_array(type, candidates, "")[0].to_pylist())
    return next((key for key in keys if key is not None), text)


def _time(row: StateRow) -> int:
    return row.event_time_us or 0
