"""Runs a query without windows, and explains why a query does not fit its columns.

DuckDB processes a group of rows at once, because each statement has an overhead of some milliseconds. The INDEX column
identifies the row behind each result, so results stay in input order and an error can name its row.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN, TIME
from magnetar.pipelines._model.deletions import named_values, renamed_key
from magnetar.pipelines._model.functions import StepFailed, StepResult, step_result, with_properties
from magnetar.pipelines._model.result_origins import renamed_columns
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.sql.message_columns import MESSAGE_TYPES
from magnetar.pipelines._model.sql.python_functions import function_failure
from magnetar.pipelines._model.sql.row_by_row import row_by_row
from magnetar.pipelines._model.sql.tumble import EXAMPLE
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import JSON
from magnetar.pipelines._sql.decimals import exact_query
from magnetar.pipelines._sql.number_types import RowNumbers
from magnetar.pipelines._sql.query_results import results_of, rows_of, target_type
from magnetar.pipelines._sql.result_forms import RESULT_TYPES_MAX, ResultForms
from magnetar.pipelines._state.result_columns import ResultColumns

_MESSAGE_COLUMNS = ("_publish_time", "_event_time", "_shard", "_offset", "_payload", "_deleted")

NOT_OF_A_ROW = (duckdb.OperationalError, duckdb.FatalException, duckdb.BinderException)
"""Errors that no single row causes: memory or disk is full, or the query does not fit the columns.

These errors always stop the run, because otherwise every row would become a dead letter.
"""


class _Output(NamedTuple):
    """The output for some rows. For each result, it has the index of the input row and the result's values."""

    indexes: list[int]
    values: list[dict[str, Any]]
    results: list[StepResult]


class RowQuery:
    """A row-by-row step, with its query rewritten to output INDEX."""

    def __init__(self, step: SqlStep, connection: duckdb.DuckDBPyConnection, results: ResultColumns) -> None:
        self.step = step
        self.streams = [one.topic for one in step.streams]
        self.topics = [one.topic for one in step.inputs]
        self.forms = ResultForms(step, connection)
        self._texts: dict[str, str] = {}
        """The rewritten query for each set of types that the rows of a stream have had."""
        self._is_mirrored = False
        self._columns: Mapping[str, str] = {}
        self._connection = connection
        self._results = results
        self._renamed = {} if step.tables else renamed_columns(step.query, results.key_columns(step))
        """The key columns of the results by the names that they have in the keys of the messages."""

    def use(self, columns: Mapping[str, str], *, is_mirrored: bool) -> None:
        """Sets the columns of the topics. Must be called before the other methods, and whenever the columns change."""
        self._columns, self._is_mirrored, self._texts = columns, is_mirrored, {}

    def _text(self, types: str = "") -> str:
        """Returns the query for the rows that are registered now, which have these types."""
        if types not in self._texts:
            if len(self._texts) >= RESULT_TYPES_MAX:
                self._texts.clear()
            names = {one.name.lower() for one in self.step.streams}
            query = exact_query(self._connection, self.step.query, is_mirrored=self._is_mirrored)
            self._texts[types] = row_by_row(query, lambda table: table.lower() in names, self._columns)
        return self._texts[types]

    def types(self) -> list[tuple[str, str]]:
        """Returns the name and type of each column of the results. Raises duckdb.Error."""
        found = self._connection.sql(self._text())
        return [(name, str(type)) for name, type in zip(found.columns, found.types, strict=True) if name != INDEX]

    def run(
        self,
        name: str,
        table: pa.Table,
        rows: RowGroup,
        numbers: RowNumbers,
        deletions: Sequence[int],
        dead: dict[int, str],
    ) -> list[StepResult]:
        """Runs the query on these rows of a stream, and returns the results and deletions in input order.

        Args:
            numbers: Gives each row its own numeric types.
            deletions: The indexes of the rows that are deletions.
            dead: Receives the index and reason for each failing row, if the step dead-letters such rows.

        Raises:
            StepFailed: The query failed. The message names the row.
        """
        parts = list(numbers.parts(table, rows)) if len(table) else []
        failed: dict[int, str] = {}  # `dead` also has the rows for which only other steps have failed.
        outputs = list(self._outputs(name, parts, table, rows, failed)) if parts else []
        dead.update(failed | dead)
        unmatched = _unmatched(table, outputs, failed) if name in self.step.deletes_unmatched else set()
        deletions = sorted([*deletions, *unmatched])
        if not deletions and not self._results.compares_keys(self.step):
            return [result for output in outputs for result in output.results]
        produced = (one for output in outputs for one in zip(*output, strict=True))
        found: list[StepResult] = []
        for index, values, result in merge(produced, ((at, None, None) for at in deletions), key=itemgetter(0)):
            key = renamed_key(rows.key(index), self._renamed)
            if result is not None:
                self._results.note_keys(self.step, key, [values])
                found.append(result)
            elif index not in unmatched or self._may_have_result(key):
                found += self._results.passed_on(self.step, rows[index]._replace(key=key))
        return found

    def _may_have_result(self, key: str | bytes | None) -> bool:
        """Returns whether the target may have an earlier result under the key of a message."""
        if self.step.keeps_key or self._results.keeps_keys(self.step):
            return True
        columns = self._results.key_columns(self.step)
        return self._results.compares_keys(self.step) and named_values(key, columns) is not None

    def _outputs(
        self, name: str, parts: Sequence[pa.Table], table: pa.Table, rows: RowGroup, dead: dict[int, str]
    ) -> Iterator[_Output]:
        """Yields the output for some rows in input order.

        Args:
            parts: The rows, divided by their own numeric types.
            table: The same rows with the types of the columns.
        """
        try:
            output = self._output(name, parts, rows)
        except (duckdb.Error, ArithmeticError, TypeError, ValueError) as error:
            if len(table) > 1:  # Bisect to find the failing row.
                for half in (table.slice(0, len(table) // 2), table.slice(len(table) // 2)):
                    halves = [part.filter(pc.is_in(part[INDEX], half[INDEX])) for part in parts]
                    yield from self._outputs(name, [part for part in halves if len(part)], half, rows, dead)
            elif parts[0].schema != table.schema:  # For example, a product may overflow only as an integer.
                yield from self._outputs(name, [table], table, rows, dead)
            else:
                index, reason = table[INDEX][0].as_py(), explained(error, self.step, self._columns)
                if self.step.errors == "stop" or isinstance(error, NOT_OF_A_ROW):
                    raise StepFailed(f"{reason} {rows[index].described}", _row=rows[index]) from None
                dead.setdefault(index, reason)
        else:
            yield output

    def _output(self, name: str, parts: Sequence[pa.Table], rows: RowGroup) -> _Output:
        found = [self._evaluated(name, part, rows) for part in parts]
        indexes, values, times = found[0]
        if len(found) > 1:  # The results must be checked in input order, because they decide the columns of a sink.
            ordered = list(merge(*(zip(*one, strict=True) for one in found), key=itemgetter(0)))
            indexes, values, times = ([one[at] for one in ordered] for at in range(3))
        results = results_of(self.step, values, times, self._results)
        if self.step.keeps_key and (keys := list(map(rows.key, indexes))).count(None) < len(keys):
            results = [step_result(one.payload, key, one.event_time_us) for one, key in zip(results, keys, strict=True)]
        if self.step.keeps_properties:
            results = [with_properties(one, rows[index]) for one, index in zip(results, indexes, strict=True)]
        return _Output(indexes, values, results)

    def _evaluated(self, name: str, table: pa.Table, rows: RowGroup) -> tuple[list[Any], list[Any], list[Any]]:
        """Returns the input row's index, the values and the event time of each result, in input order."""
        self._connection.register(name, table.drop_columns([TIME]))
        relation = self._connection.sql(self._text(f"{name} {table.schema.serialize().to_pybytes().hex()}"))
        found = relation.to_arrow_table()
        types = {column: str(type) for column, type in zip(relation.columns, relation.types, strict=True)}
        found = found.take(pc.sort_indices(found.column(found.num_columns - 1)))
        indexes = found.column(found.num_columns - 1)
        times = table[TIME].take(pc.index_in(indexes, table[INDEX])).cast(pa.int64()).to_pylist()
        values = rows_of(found.select([at for at, column in enumerate(found.column_names) if column != INDEX]), types)
        self.forms.restore(self.forms.with_integers(values, types), name, table, rows, indexes)
        return indexes.to_pylist(), values, times


def _unmatched(table: pa.Table, outputs: Sequence[_Output], dead: Mapping[int, str]) -> set[int]:
    """Returns the indexes of the rows that have neither failed nor produced a result."""
    matched = set[int]().union(*(output.indexes for output in outputs))
    return set() if len(matched) == len(table) else {*table[INDEX].to_pylist()} - matched - dead.keys()


def check_columns(
    step: SqlStep, columns: Sequence[tuple[str, str]], results: ResultColumns, *, strict: bool, nested_as_json: bool
) -> None:
    """Validates the names and types of a step's result columns. Raises InvalidArgument if the target rejects them.

    Args:
        strict: See `ResultColumns.declare`.
        nested_as_json: Whether a sink gets nested values as JSON. This is needed because their inferred types can
            change with any row, whereas the nested types of a table cannot change.
    """
    names, types = [name for name, _ in columns], {}
    for name, type in columns:
        if name in types:
            raise InvalidArgument(
                f"two columns of the results are named {name}: rename one with AS (step=`{step.name}`)"
            )
        try:
            found = target_type(type)
            types[name] = JSON if nested_as_json and pa.types.is_nested(found) else found
        except KeyError:
            raise InvalidArgument(
                f"results cannot have this type: cast the column to VARCHAR (step=`{step.name}` column=`{name}` "
                f"type=`{type}`)"
            ) from None
    if step.key is not None and step.key not in names:
        raise InvalidArgument(
            f"the results have no column {step.key}, which is specified by key=: columns=`{', '.join(names)}`"
        )
    results.declare(step.target, types, strict=strict)


def explained(error: Exception, step: SqlStep, columns: Mapping[str, str], *, is_mirrored: bool = False) -> str:
    """Returns a one-line error message with a suggested fix. `columns` has the types of the step's input columns."""
    text = re.sub(r"^[\w ]+ Error: ", "", str(error)).partition("\n")[0]
    if failure := function_failure(error):
        return f"{failure}: step=`{step.name}`"
    missing = re.match(r'Referenced column "(.+?)" (?:was )?not found', text)
    if missing and missing[1].lower() == "window_date" and step.every_us:
        text = 'window_date needs windows in a time zone: pass timezone="UTC", or use window_start::DATE'
    elif missing and missing[1].lower() in ("window_start", "window_end", "window_date") and not step.every_us:
        text = f'{missing[1]} needs windows: pass every="1 hour", or group by an expression such as date_trunc()'
    elif re.search(r"Function with name (tumble|hop)\w* does not exist", text, re.IGNORECASE):
        text = f"TUMBLE is supported only after FROM, as in {EXAMPLE}"
    elif missing and missing[1].lower() in MESSAGE_TYPES:
        text = (
            f"{missing[1]} is not a field of the payload: to read it from the message, pass "
            f'message_columns=["{missing[1].lower()}"] to stream() or table(), and name it in each subquery'
        )
    elif missing and missing[1].lower() in _MESSAGE_COLUMNS:
        text = (
            f"the message column {missing[1]} exists only in `magnetar sql` and read_sql(), whereas a pipeline sees "
            f'the fields of the payload; if rows will have such a field, declare columns={{"{missing[1]}": "VARCHAR"}}'
        )
    elif missing:
        names = [one.name for one in step.inputs]
        kind = "stream" if len(names) == len(step.streams) == 1 else "stream or table"
        remedy = (
            "a mirror sends no generated or excluded columns, so compute such a value in the query"
            if is_mirrored
            else f'if rows will have it, declare it in the {kind} with columns={{"{missing[1]}": "VARCHAR"}}'
        )
        text = f"{' and '.join(names)} has no column {missing[1]}; {remedy}"
        if candidates := re.search(r"Candidate bindings:[ :]*(.+)", str(error)):
            similar = [name for name in candidates[1].replace('"', "").split(", ") if OWN not in name]
            text += f"; similar columns: {', '.join(similar)}" if similar else ""
    elif "JSON" in text and isinstance(error, duckdb.Error):
        mixed = [name for name, type in columns.items() if "JSON" in type and name.lower() in step.query.lower()]
        text += (
            f" A column of type JSON has values of several kinds{': ' if mixed else ''}{', '.join(mixed)}. Declare the "
            f'type that you want, such as columns={{"{[*mixed, "price"][0]}": "DOUBLE"}}, and rows with '
            "values of other types become dead letters"
        )
    elif re.search(r"days?, [0-9:.]+' to INTERVAL", text):
        text += "; remove the comma first, as in replace(took, ',', '')::INTERVAL"
    elif text.startswith("No function matches") and "VARCHAR" in text:
        text += " Text becomes a number with TRY_CAST(price AS DOUBLE)"
    return f"{text.removesuffix('.')}: step=`{step.name}`"
