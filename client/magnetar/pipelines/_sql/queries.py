"""Runs the queries of a pipeline, either row by row or once for each window.

Without windows, DuckDB processes a group of rows at once, because each statement takes some milliseconds. The INDEX
column identifies the row behind each result, so results stay in input order and an error can name its row.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import (
    INDEX,
    OWN,
    TIME,
    UNDECIDED,
    TopicColumns,
    check_sample,
    find_columns,
    to_rows,
)
from magnetar.pipelines._model.functions import InputRow, StepFailed, StepResult
from magnetar.pipelines._model.plan import row_by_row
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.steps import SqlStep, TableInput
from magnetar.pipelines._model.value_types import JSON, ValueType
from magnetar.pipelines._sql.query_results import results_of, target_type
from magnetar.pipelines._sql.tables import NULL, Table
from magnetar.pipelines._sql.window_steps import WindowStep
from magnetar.pipelines._sql.windows import LATE
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import COLUMNS, PipelineState
from magnetar.pipelines.pipeline import SAMPLE_ROWS, Pipeline

SETTINGS: Mapping[str, str | bool | int] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
    "ieee_floating_point_ops": False,
    "error_on_division_by_zero": False,
}
"""A query reads only the tables it names, never Python variables. Division by zero gives NULL, as JSON has no infinity.
"""

NO_KEY = "its message has no key, so key= in table() has to name a column"

_NOT_OF_A_ROW = (duckdb.OperationalError, duckdb.FatalException, duckdb.BinderException)
"""Errors that no single row causes: memory or disk is full, or the query does not fit the columns. Dead-lettering them
would affect every row.
"""


class QueryResults(NamedTuple):
    """The outcome of processing some rows.

    Attributes:
        results: The target and the results of each step.
        dead: The index and reason for each row that does not fit its columns, is late for all its windows, or makes a
            query fail.
        late: How many of the dead rows are late.
    """

    results: list[tuple[str, list[StepResult]]]
    dead: list[tuple[int, str]]
    late: int = 0


class Queries:
    """The queries, columns and tables of a pipeline. Changes are written to the pipeline's state."""

    def __init__(
        self, pipeline: Pipeline, state: PipelineState, results: ResultColumns, memory: str | None = None
    ) -> None:
        """Sets up DuckDB. `memory`, such as `2GB`, limits tables and open windows. Raises InvalidArgument."""
        self._state, self._results = state, results
        self._connection = _connect(memory)
        self._inputs = {one.topic: one for step in pipeline.queries for one in step.inputs}
        self._tables = {
            one.topic: Table(one, state, self._connection)
            for one in self._inputs.values()
            if isinstance(one, TableInput)
        }
        self._steps = [_Query(step, self._connection, results) for step in pipeline.queries if step.every_us is None]
        with_windows = [step for step in pipeline.queries if step.every_us is not None]
        try:
            self.windows = [WindowStep(step, state, self._connection, results) for step in with_windows]
        except duckdb.OutOfMemoryException:
            raise _no_capacity(memory) from None
        self._columns: dict[str, TopicColumns] = {}
        self._stored: set[str] = set()
        """Topics whose columns were stored by an earlier run. Their next rows may add columns."""
        for topic, row in list(state.rows(COLUMNS).items()):
            if topic in self._inputs:
                of = self._inputs[topic]
                try:
                    self._use(topic, TopicColumns.decode(row.value).declared(of.columns, of.time))
                except InvalidArgument as error:
                    raise InvalidArgument(f"{error} topic=`{topic}`") from None
                self._stored.add(topic)

    @property
    def topics(self) -> Sequence[str]:
        """The topics that the queries read, tables first."""
        return [*self._tables, *(topic for topic in self._inputs if topic not in self._tables)]

    @property
    def without_columns(self) -> list[str]:
        """The topics whose columns are not known yet. Call `learn` for them first."""
        return [topic for topic in self._inputs if topic not in self._columns]

    def columns(self) -> dict[str, Mapping[str, str]]:
        """Returns the DuckDB type of each column, for each topic whose columns are known."""
        return {topic: columns.types for topic, columns in self._columns.items()}

    def results(self) -> dict[str, Mapping[str, str]]:
        """Returns the result columns by step name, for each step whose input columns are known."""
        known = self._columns.keys()
        types: dict[str, Mapping[str, str]] = {
            one.step.name: dict(one.types()) for one in self._steps if known >= {*one.topics}
        }
        return types | {one.step.name: one.windows.types() for one in self.windows if known >= {*one.step.topics}}

    def add_columns(self, topic: str, registered: Mapping[str, ValueType]) -> None:
        """Adds the columns that are new in a topic's schema. Raises InvalidArgument if a query does not fit them."""
        new = find_columns([], registered=registered)
        if registered and self._columns[topic].with_new(new) != self._columns[topic]:
            self._use(topic, self._columns[topic].with_new(new))
            self._check(topic)

    def learn(
        self, topic: str, sample: Sequence[InputRow], registered: Mapping[str, ValueType] = MappingProxyType({})
    ) -> bool:
        """Infers a topic's columns from its schema and first rows.

        Returns:
            False if the topic has no schema, no rows and no declared columns.

        Raises:
            InvalidArgument: The rows do not fit the declaration, or a query refers to a missing column.
        """
        of = self._inputs[topic]
        full = [row for row in sample if row.payload not in (b"", NULL)]
        try:
            found = find_columns(
                [row.payload for row in full], time=of.time, declared=of.columns, registered=registered
            )
        except InvalidArgument as error:
            raise InvalidArgument(f"{error} topic=`{topic}`") from None
        if not found.types:
            if full:
                reasons = [reason for _, reason in to_rows(TopicColumns({}), full)[1]]
                why = reasons[0] if reasons else "the rows are empty"
                raise InvalidArgument(f"queries need JSON objects with columns: {why}: topic=`{topic}`")
            return False
        check_sample(topic, len(full), to_rows(found, full)[1])
        if isinstance(of, TableInput) and of.key is None:
            without_key = [(index, NO_KEY) for index, row in enumerate(full) if row.key is None]
            check_sample(topic, len(full), without_key)
        self._use(topic, found)
        self._check(topic)
        return True

    def handle(self, topic: str, rows: Sequence[InputRow]) -> QueryResults:
        """Returns the results of these rows, in order. Raises StepFailed, which leaves the state partly changed."""
        if topic in self._stored:
            self._stored.remove(topic)
            new = find_columns([row.payload for row in rows[:SAMPLE_ROWS]])
            if topic in self._tables:  # The table's stored rows may hold values of any type in the new columns.
                new = replace(new, types={name: _decided(type) for name, type in new.types.items()})
            self._use(topic, self._columns[topic].with_new(new))
            self._check(topic)
        columns = self._columns[topic]
        if topic in self._tables:
            return QueryResults([], self._change(topic, columns, rows))
        rows = RowGroup.of(rows)
        table, unfit = to_rows(columns, rows)
        self._keep(topic, columns.widened_by(table))
        reasons = {index: reason for step in self.windows for index, reason in step.add(topic, table, rows)}
        results = self._responses(topic, table, rows, reasons)
        reasons |= dict(unfit)
        dead = [(index, reason) for index, reason in sorted(reasons.items()) if rows.is_new[index]]
        late = sum(reason == LATE for _, reason in dead)
        return QueryResults(results, dead, late)

    def _change(self, topic: str, columns: TopicColumns, rows: Sequence[InputRow]) -> list[tuple[int, str]]:
        """Applies new rows to a table, and returns the index and reason for each row that does not fit.

        Rows that are read again are skipped, because they would undo later changes.
        """
        found = [(index, row) for index, row in enumerate(rows) if row.is_new]
        places, new = [index for index, _ in found], [row for _, row in found]
        widened, unfit = self._tables[topic].change(columns, new)
        self._keep(topic, widened)
        versions = self._tables[topic].versions
        reasons = {index: reason for step in self.windows for index, reason in step.change(topic, versions, new)}
        return [(places[index], reason) for index, reason in sorted((reasons | dict(unfit)).items())]

    def _responses(
        self, topic: str, table: pa.Table, rows: RowGroup, dead: dict[int, str]
    ) -> list[tuple[str, list[StepResult]]]:
        """Returns the results of the row-by-row queries. For `dead`, see `_Query.response`."""
        queries = [query for query in self._steps if topic in query.streams]
        if not queries:
            return []
        if not all(rows.is_new):
            table = table.filter(pa.array(rows.is_new, pa.bool_()).take(table[INDEX]))
        name = self._inputs[topic].name
        results = [(one.step.target, one.response(name, table, rows, dead)) for one in queries if len(table)]
        self._connection.register(name, table.slice(0, 0).drop_columns([TIME]))
        return results

    def close_windows(self, now_s: float) -> list[tuple[str, list[StepResult]]]:
        """Returns the results of the next windows that can close, or an empty list if none can. Raises StepFailed."""
        found = [(step.step.target, step.close(now_s)) for step in self.windows]
        return [(target, results) for target, results in found if results is not None]

    def _keep(self, topic: str, columns: TopicColumns) -> None:
        if self._columns.get(topic) != columns:
            self._columns[topic] = columns
            self._state.put(COLUMNS, topic, StateRow(columns.encode()))

    def _use(self, topic: str, columns: TopicColumns) -> None:
        """Makes the topic visible to queries with these columns."""
        if self._columns.get(topic) == columns:
            return
        self._keep(topic, columns)
        if topic in self._tables:
            self._tables[topic].load(columns)
            for step in self.windows:
                step.load(topic, columns)
        else:
            empty, _ = to_rows(columns, [])
            self._connection.register(self._inputs[topic].name, empty.drop_columns([TIME]))
            for step in self.windows:
                if topic in step.step.topics:
                    step.windows.use(self._inputs[topic].name, empty)
        for query in self._steps:
            if topic in query.topics and self._columns.keys() >= {*query.topics}:
                query.use(self._types_in(query.step))

    def _check(self, topic: str) -> None:
        for query in self._steps:
            if topic in query.topics and all(one in self._columns for one in query.topics):
                query.check()
        for step in self.windows:
            if topic in step.step.topics and all(one in self._columns for one in step.step.topics):
                self._check_windows(step)

    def _types_in(self, step: SqlStep) -> dict[str, str]:
        """Returns the type of each column that the step may read."""
        return {name: type for topic in step.topics for name, type in self._columns[topic].types.items()}

    def _check_windows(self, step: WindowStep) -> None:
        try:
            types = step.windows.types()
        except duckdb.Error as error:
            raise InvalidArgument(explained(error, step.step, self._types_in(step.step))) from None
        check_columns(step.step, list(types.items()), self._results)


def _connect(memory: str | None) -> duckdb.DuckDBPyConnection:
    """Opens DuckDB. Data beyond `memory` spills to temporary files, up to ten times that size.

    Raises:
        InvalidArgument: `memory` is malformed or too small.
    """
    quarter = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4
    folder = os.path.join(tempfile.gettempdir(), f"magnetar-pipeline-{os.getpid()}")
    connection = duckdb.connect(":memory:", config={**SETTINGS, "threads": 1, "temp_directory": folder})
    connection.execute("SET GLOBAL TimeZone = 'UTC'")
    try:
        connection.execute("SET GLOBAL memory_limit = ?", [f"{quarter}B" if memory is None else memory])
        [[limit]] = connection.execute("SELECT current_setting('memory_limit')").fetchall()
        number, unit = limit.split()
        connection.execute("SET GLOBAL max_temp_directory_size = ?", [f"{10 * float(number)}{unit}"])
    except duckdb.OutOfMemoryException:
        raise _no_capacity(memory) from None
    except duckdb.Error:
        raise InvalidArgument(f"a size is written such as 500MB or 2GB: memory=`{memory}`") from None
    return connection


def _no_capacity(memory: str | None) -> InvalidArgument:
    return InvalidArgument(f"queries need more memory: --memory gives more: memory=`{memory}`")


class _Query:
    """A row-by-row step, with its query rewritten to output INDEX."""

    def __init__(self, step: SqlStep, connection: duckdb.DuckDBPyConnection, results: ResultColumns) -> None:
        self.step = step
        self.streams = [one.topic for one in step.streams]
        self.topics = [one.topic for one in step.inputs]
        self._text = ""
        self._columns: Mapping[str, str] = {}
        self._connection = connection
        self._results = results

    def use(self, columns: Mapping[str, str]) -> None:
        """Sets the columns of the topics. Must be called before the other methods, and whenever the columns change."""
        self._columns = columns
        names = {one.name.lower() for one in self.step.streams}
        self._text = row_by_row(self.step.query, lambda table: table.lower() in names, columns)

    def check(self) -> None:
        """Raises InvalidArgument if the query does not fit the columns."""
        try:
            columns = self.types()
        except duckdb.Error as error:
            raise InvalidArgument(explained(error, self.step, self._columns)) from None
        check_columns(self.step, columns, self._results)

    def types(self) -> list[tuple[str, str]]:
        """Name and type of each column of the results. Raises duckdb.Error."""
        found = self._connection.sql(self._text)
        return [(name, str(type)) for name, type in zip(found.columns, found.types, strict=True) if name != INDEX]

    def response(self, name: str, table: pa.Table, rows: Sequence[InputRow], dead: dict[int, str]) -> list[StepResult]:
        """Runs the query on these rows of a stream and returns the results.

        Args:
            dead: Receives the index and reason for each failing row, if the step dead-letters such rows.

        Raises:
            StepFailed: The query failed. The message names the row.
        """
        self._connection.register(name, table.drop_columns([TIME]))
        try:
            relation = self._connection.sql(self._text)
            found = relation.to_arrow_table()
            types = {column: str(type) for column, type in zip(relation.columns, relation.types, strict=True)}
            found = found.take(pc.sort_indices(found.column(found.num_columns - 1)))
            indexes = found.column(found.num_columns - 1)
            times = table[TIME].take(pc.index_in(indexes, table[INDEX])).cast(pa.int64()).to_pylist()
            shown = found.select([at for at, column in enumerate(found.column_names) if column != INDEX])
            return results_of(self.step, shown, types, times, self._results)
        except (duckdb.Error, ArithmeticError, TypeError, ValueError) as error:
            if len(table) > 1:  # Bisect to find the failing row.
                half = len(table) // 2
                return [
                    *self.response(name, table.slice(0, half), rows, dead),
                    *self.response(name, table.slice(half), rows, dead),
                ]
            index, reason = table[INDEX][0].as_py(), explained(error, self.step, self._columns)
            if self.step.errors == "stop" or isinstance(error, _NOT_OF_A_ROW):
                raise StepFailed(f"{reason} {rows[index].described}") from None
            dead.setdefault(index, reason)
            return []


def _decided(type: str) -> str:
    return "JSON" if type == UNDECIDED else type


def check_columns(step: SqlStep, columns: Sequence[tuple[str, str]], results: ResultColumns) -> None:
    """Validates the names and types of a step's result columns. Raises InvalidArgument if the target rejects them."""
    names = [name for name, _ in columns]
    for name in names:
        if names.count(name) > 1:
            raise InvalidArgument(f"two columns of the results are named {name}: AS renames one: step=`{step.name}`")
    if step.key is not None and step.key not in names:
        raise InvalidArgument(f"the results have no column {step.key}, which key= names: columns=`{', '.join(names)}`")
    results.declare(step.target, {name: None if type == UNDECIDED else target_type(type) for name, type in columns})


def explained(error: Exception, step: SqlStep, columns: Mapping[str, str]) -> str:
    """Returns a one-line error message with a suggested fix. `columns` has the types of the step's input columns."""
    text = re.sub(r"^[\w ]+ Error: ", "", str(error)).partition("\n")[0]
    if missing := re.match(r'Referenced column "(.+?)" (?:was )?not found', text):
        names = [one.name for one in step.inputs]
        kind = "stream" if step.streams[0].name == names[-1] else "stream or table"
        text = (
            f"{' and '.join(names)} has no column {missing[1]}; if rows will have it, declare it in the {kind} with "
            f'columns={{"{missing[1]}": "VARCHAR"}}'
        )
        if candidates := re.search(r"Candidate bindings:[ :]*(.+)", str(error)):
            similar = [name for name in candidates[1].replace('"', "").split(", ") if OWN not in name]
            text += f"; similar columns: {', '.join(similar)}" if similar else ""
    elif "JSON" in text and isinstance(error, duckdb.Error):
        mixed = [name for name, type in columns.items() if type == JSON and name.lower() in step.query.lower()]
        text += (
            f" A column of type JSON has values of several kinds{': ' if mixed else ''}{', '.join(mixed)}. Declare the "
            f'type that you want, such as columns={{"{[*mixed, "price"][0]}": "DOUBLE"}}, and rows with others are '
            "dead letters"
        )
    elif text.startswith("No function matches") and "VARCHAR" in text:
        text += " Text, such as each value of a CSV file, becomes a number with TRY_CAST(price AS DOUBLE)"
    return f"{text}: step=`{step.name}`"
