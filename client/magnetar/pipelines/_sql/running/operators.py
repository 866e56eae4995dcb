"""What the operators of a running query have in common, and the SQL that runs between them.

If an operator's output rows can be replaced or deleted later, those rows have *ids*. A change lists the ids whose rows
are replaced, and gives their new rows. An id may have any number of new rows. A change does not include the replaced
rows, because the receiving operator has already stored the data that it needs from them. A row can therefore be
withdrawn even if computing it again would give a different value.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.pipelines._model.columns import INDEX, OWN
from magnetar.pipelines._model.plan import query_text
from magnetar.pipelines._model.sql.syntax import Node
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.running.keyed_state import Expiry, StepState
from magnetar.pipelines._sql.running.stored_form import ROW, Columns, decoded, encoded

KEY = f"{OWN}key"


class Change(NamedTuple):
    """New rows of an operator.

    Attributes:
        rows: The rows. Their INDEX values ascend in the order of arrival.
        ids: The id for each INDEX value, or None if the operator is append-only.
        replaced: The ids whose former rows are gone.
    """

    rows: pa.Table
    ids: Mapping[int, str] | Sequence[str] | None = None
    replaced: Sequence[str] = ()


class Event(NamedTuple):
    """What a step reacts to: a change of one topic, or the passing of time.

    Attributes:
        time_us: The newest publish time of the rows.
        expires_us: If set, all input up to this time has been processed, and keys may expire.
    """

    topic: str = ""
    change: Change | None = None
    time_us: int = 0
    expires_us: int | None = None


class Context(NamedTuple):
    """What all operators of a step share. No other step uses the connection."""

    connection: duckdb.DuckDBPyConnection
    state: StepState
    ttl_us: int | None

    def columns(self, query: str) -> Columns:
        found = self.connection.sql(query)
        return dict(zip(found.columns, found.types, strict=True))

    def names_of(self, query: Node) -> Sequence[str]:
        return self.connection.sql(query_text(query)).columns

    def run(self, query: str, **tables: pa.Table) -> list[list[Any]]:
        """Runs a query on these tables, and returns the values of each of its columns."""
        for name, table in tables.items():
            self.connection.register(name, table)
        return [one.to_pylist() for one in self.connection.sql(query).to_arrow_table().columns]


def text_rows(rows: Sequence[str], keys: Sequence[str] | None = None, **flags: Sequence[bool]) -> pa.Table:
    """Returns a table with the columns ROW and INDEX, and optionally KEY and some flags."""
    columns = {ROW: pa.array(rows, pa.large_string()), INDEX: pa.array(range(len(rows)), pa.int64())}
    columns |= {} if keys is None else {KEY: pa.array(keys, pa.large_string())}
    return pa.table(columns | {name: pa.array(values, pa.bool_()) for name, values in flags.items()})


class Operator(ABC):
    """A part of a query whose output SQL can read under the name `name`, with the additional column INDEX."""

    def __init__(self, context: Context, name: str, *, is_changing: bool) -> None:
        self.name, self.is_changing, self._context = name, is_changing, context

    @abstractmethod
    def process(self, event: Event) -> Change | None:
        """Updates the state, and returns how the output has changed."""

    @abstractmethod
    def show(self, rows: pa.Table | None) -> None:
        """Makes these output rows, or no rows, visible to SQL."""


class Source(Operator):
    """The rows of a topic."""

    def __init__(self, context: Context, name: str, topic: str, empty: pa.Table, *, is_table: bool) -> None:
        super().__init__(context, name, is_changing=is_table)
        self.topic, self._empty = topic, empty
        self.show(None)

    def process(self, event: Event) -> Change | None:
        return event.change if event.topic == self.topic else None

    def show(self, rows: pa.Table | None) -> None:
        self._context.connection.register(self.name, self._empty if rows is None else rows)


class KeyedOperator(Operator):
    """An operator that has state for each key, and whose output rows are text."""

    def __init__(self, context: Context, name: str, columns: Columns, *, is_changing: bool, expires: bool) -> None:
        super().__init__(context, name, is_changing=is_changing)
        self.columns = columns
        self.expiry = Expiry(context.state, name, context.ttl_us if expires else None)
        self.show(None)
        rows = decoded(columns, f"{name}_text")
        context.connection.execute(f"CREATE OR REPLACE TEMP VIEW {name} AS SELECT * EXCLUDE ({ROW}) FROM {rows}")

    @abstractmethod
    def expiring_keys(self) -> Iterator[str]:
        """Yields the keys that hold the state of append-only input."""

    def show(self, rows: pa.Table | None) -> None:
        self._context.connection.register(f"{self.name}_text", text_rows([]) if rows is None else rows)


class Output(NamedTuple):
    """The output of a feed, in the order of arrival and without INDEX. `ids` is empty if the feed is append-only."""

    rows: list[pa.Table]
    ids: list[str]
    replaced: list[str]


class Feed:
    """A query that handles each row of its operators by itself, and so needs no state.

    Args:
        query: The query. Its last column is the INDEX of the input row from which each result was computed.
        drivers: The operators that it reads. There are several only in a UNION ALL.
    """

    def __init__(self, context: Context, query: str, drivers: Sequence[Operator]) -> None:
        self.query, self._context, self._drivers = query, context, drivers
        self.is_changing = any(one.is_changing for one in drivers)
        self.columns = {name: type for name, type in context.columns(query).items() if name != INDEX}

    def statement(self, keys: Sequence[str], columns: Columns) -> str:
        """Returns the statement for `read` that computes these keys, and the text of a row with these columns."""
        casts = "".join(f"CAST({quoted(name)} AS {type}) AS {quoted(name)}, " for name, type in columns.items())
        named = "".join(f"{key} AS {KEY}{at}, " for at, key in enumerate(keys))
        listed = "".join(f"{KEY}{at}, " for at in range(len(keys)))
        return f"SELECT {listed}{encoded(columns)}, {INDEX} FROM (SELECT {casts}{named}{INDEX} FROM ({self.query}))"

    def run(self, statement: str, event: Event) -> Output:
        """Passes an event to the operators, and runs a statement whose last column is INDEX on their new rows."""
        found = Output([], [], [])
        for number, driver in enumerate(self._drivers):
            if (change := driver.process(event)) is None:
                continue
            prefix = f"{number}:" if len(self._drivers) > 1 else ""
            found.replaced.extend(prefix + id for id in change.replaced)
            if not len(change.rows):
                continue
            rows = self._evaluated(statement, driver, change.rows)
            found.rows.append(rows.drop_columns([INDEX]))
            if (ids := change.ids) is not None:
                found.ids.extend(prefix + ids[index] for index in rows[INDEX].to_pylist())
            elif self.is_changing:
                found.ids.extend(f"{prefix}{one}" for one in self._context.state.numbers(len(rows)))
        return found

    def _evaluated(self, statement: str, driver: Operator, rows: pa.Table) -> pa.Table:
        driver.show(rows)
        try:
            found = self._context.connection.sql(statement).to_arrow_table()
        finally:
            driver.show(None)
        return found.take(pc.sort_indices(found[INDEX]))

    def read(self, statement: str, event: Event) -> tuple[list[tuple[Any, ...]], list[str], list[str]]:
        """Like `run`, but returns the rows as tuples, their ids, and the replaced ids.

        The rows of one id are numbered as `id#0`, `id#1` and so on, so that each row can be stored under its own id.
        """
        found = self.run(statement, event)
        rows = [row for part in found.rows for row in zip(*(one.to_pylist() for one in part.columns), strict=True)]
        seen, ids = Counter[str](), []
        for id in found.ids:
            ids.append(f"{id}#{seen[id]}")
            seen[id] += 1
        return rows, ids, found.replaced
