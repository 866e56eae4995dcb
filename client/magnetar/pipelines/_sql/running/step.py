"""A step whose query runs without windows and keeps its results up to date.

The rows that arrive together are applied together, so a key that changes several times among them gets one result. If
the query fails, the changes to the state are undone, and the rows are split in half repeatedly until the failing row is
found.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, TIME, TopicColumns, to_rows
from magnetar.pipelines._model.functions import InputRow, StepFailed, StepResult, step_result
from magnetar.pipelines._model.json_values import to_json
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.steps import SqlStep, TableInput
from magnetar.pipelines._sql.decimals import exact_query
from magnetar.pipelines._sql.query_plans import reads_mirror
from magnetar.pipelines._sql.query_results import rows_of
from magnetar.pipelines._sql.result_forms import ResultForms
from magnetar.pipelines._sql.row_queries import NOT_OF_A_ROW, explained
from magnetar.pipelines._sql.running.definition import check_unchanged, definition_of
from magnetar.pipelines._sql.running.grouping import Grouping
from magnetar.pipelines._sql.running.keyed_state import StepState
from magnetar.pipelines._sql.running.operators import Change, Context, Event
from magnetar.pipelines._sql.running.planner import Plan, plan
from magnetar.pipelines._sql.running.table_keys import set_table_key, table_key
from magnetar.pipelines._sql.running.upserts import Upserts
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._state.result_columns import NullKey, ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.sinks import Sink, set_key
from magnetar.runtime.clock import wall_clock_us

_FAILURES = (duckdb.Error, ArithmeticError, TypeError, ValueError)

StoredRows = Callable[[str], Iterable[tuple[pa.Table, Sequence[str]]]]
"""Returns the stored rows of a table in chunks, each with the keys of its rows."""


class RunningStep:
    """Applies the rows of a step's topics to its operators, and returns the results.

    Args:
        sink: The step's target if it is a sink. A sink without a key gets the key that the query determines.
    """

    def __init__(
        self,
        step: SqlStep,
        state: PipelineState,
        connection: duckdb.DuckDBPyConnection,
        results: ResultColumns,
        sink: Sink | None = None,
    ) -> None:
        self._sink = sink
        self.step, self._results, self._pipeline_state = step, results, state
        self._context = Context(connection.cursor(), StepState(state, step.name), step.ttl_us)
        self.forms = ResultForms(step, connection)
        self._columns: Mapping[str, TopicColumns] = {}
        self._planned: tuple[Plan, Upserts] | None = None
        self._definition = ""
        self._awaits_key = False
        """Whether the key of the results is unknown because the step's tables have had no row yet."""

    def use(self, columns: Mapping[str, TopicColumns]) -> None:
        """Sets the columns of the topics. Must be called whenever their types change."""
        self._columns, self._planned = columns, None
        self.forms.use(columns)

    def types(self) -> list[tuple[str, str]]:
        """Returns the name and type of each column of the results. Raises InvalidArgument or duckdb.Error."""
        found = self._context.connection.sql(self._plan()[0].feed.query)
        return [(name, str(type)) for name, type in zip(found.columns, found.types, strict=True) if name != INDEX]

    def fits_columns(self) -> bool:
        """Returns False if the query needs a column that later rows may add. Raises InvalidArgument."""
        try:
            self._plan()
        except duckdb.Error:
            return False
        return True

    @property
    def definition(self) -> str | None:
        """What the state of the step depends on, or None if that is not known yet. Raises InvalidArgument."""
        return self._definition if self.fits_columns() and not self._awaits_key else None

    @property
    def has_begun(self) -> bool:
        return self._context.state.facts.get("definition") is not None

    @property
    def keeps_spellings(self) -> bool:
        """Whether the step was started by a release that stored JSON keys as they were written, such as 1 and 1.0."""
        stored = self._context.state.facts.get("definition")
        return stored is not None and "normalizes" not in json.loads(stored)

    def _plan(self) -> tuple[Plan, Upserts]:
        if self._planned is None:
            empty = {topic: to_rows(self._columns[topic], [])[0].drop_columns([TIME]) for topic in self.step.topics}
            for one in self.step.streams:
                self._context.connection.register(one.name, empty[one.topic].drop_columns([INDEX]))
            names = self._context.connection.sql(self.step.query).columns  # This reports the mistakes in the query.
            try:
                if twice := [name for name, count in Counter(map(str.lower, names)).items() if count > 1]:
                    raise InvalidArgument(f"two columns of the results are named {twice[0]}: rename one with AS")
                keys = {one.topic: self._table_key(one) for one in self.step.tables}
                is_mirrored = reads_mirror(self.step, self._columns)
                exact = exact_query(self._context.connection, self.step.query, is_mirrored=is_mirrored)
                found = plan(self._context, replace(self.step, query=exact), empty, keys)
                key = self._key_of(found)
            except InvalidArgument as error:
                raise InvalidArgument(f"{error} (step=`{self.step.name}`)") from None
            self._definition = definition_of(
                self.step, key, self._columns, found.correlations, normalizes=not self.keeps_spellings, exact=exact
            )
            if stored := self._context.state.facts.get("definition"):
                check_unchanged(self.step.name, stored, self._definition)
            if self._sink is not None and key and not self.step.keys:
                set_key(self._sink, key)
            if found.feed.is_changing and not self._awaits_key:
                set_table_key(self._pipeline_state, self.step.target, key)
            is_unique, columns = self._is_unique(found, key), None if self._keeps_message_keys(found) else key
            self._planned = found, Upserts(self._context.state, self.step, columns, is_unique=is_unique)
        return self._planned

    def _table_key(self, table: TableInput) -> Sequence[str]:
        found = [table.key] if table.key else table_key(self._pipeline_state, table.topic) or []
        return found if {*map(str.lower, found)} <= {*map(str.lower, self._columns[table.topic].types)} else []

    def _is_unique(self, found: Plan, key: Sequence[str]) -> bool:
        """Returns whether the query ensures that no two results have the same key."""
        if found.key is None or not {*found.key} <= {*key}:
            return False
        # The primary key of a mirrored table may change, and its former columns then no longer identify a row.
        is_inherited = any(one.key is None and self._table_key(one) for one in self.step.tables)
        if is_inherited and not any(isinstance(one, Grouping) for one in found.operators):
            return False
        # The JSON values 1 and "1" differ for SQL, but have the same message key.
        return all(str(found.feed.columns[name]) != "JSON" for name in key)

    def _keeps_message_keys(self, found: Plan) -> bool:
        """Returns whether results without key columns go to a topic, and each comes from one row of a table."""
        has_row_ids = found.feed.is_changing and len(found.sources) == 1 and not found.operators
        return has_row_ids and found.key is None and not self.step.keys and not is_sink(self.step.target)

    def _key_of(self, found: Plan) -> Sequence[str]:
        """Returns the key columns of the results. Raises InvalidArgument if changing results have none."""
        for name in self.step.keys:
            if name not in found.feed.columns:
                raise InvalidArgument(f"the results have no column {name}, which is specified by key=")
        if self.step.keys or not found.feed.is_changing:
            return self.step.keys
        self._awaits_key = found.key is None and not self.step.streams and all(map(self._is_empty, self.step.topics))
        if found.key is None and not self._awaits_key and not self._keeps_message_keys(found):
            raise InvalidArgument(
                "the results of this query change, so they need a key: select the primary key of the table, the "
                "columns of GROUP BY, or those of PARTITION BY and the row number, or name the columns that identify a "
                f"result with key={' in the target' if self._sink else ''}"
            )
        if found.key == [] and self._sink is not None:
            raise InvalidArgument(
                "the single result of this query changes, so its target must replace rows: select a constant such as "
                '1 AS id, and pass key="id" to the table'
            )
        return found.key or ()

    def _is_empty(self, topic: str) -> bool:
        """Returns whether a topic is a mirrored table that has had no row from which to learn its primary key."""
        return self._columns[topic].is_mirrored and table_key(self._pipeline_state, topic) is None

    def begin(self, stored_rows: StoredRows) -> Iterator[list[StepResult]]:
        """Prepares the state for the next rows. A new step yields the results for the rows that its tables have.

        Must be called before the next rows change those tables. Raises StepFailed.
        """
        found, facts = self._plan()[0], self._context.state.facts
        if (stored := facts.get("definition")) == self._definition or self._awaits_key:
            return
        facts.changes["definition"] = self._definition
        if stored is not None and not json.loads(stored)["expires"]:
            for operator in found.operators:
                operator.expiry.touch(list(operator.expiring_keys()), wall_clock_us())
        self._context.state.keep()
        if stored is not None:
            return
        skipped = 0
        for topic in (one.topic for one in self.step.tables):
            for table, keys in stored_rows(topic) if found.follows(topic) else ():
                ids = dict(zip(table[INDEX].to_pylist(), map(json.dumps, keys), strict=True))
                places = {index: f"topic=`{topic}` key=`{key}`" for index, key in zip(ids, keys, strict=True)}
                rows = RowGroup([InputRow(b"", place=places.get(at, "")) for at in range(max(ids, default=-1) + 1)])
                event, dead = Event(topic, Change(table.drop_columns([TIME]), ids), wall_clock_us()), dict[int, str]()
                yield self._add(event, list(ids), rows, dead) if ids else []
                skipped += len(dead)
        if skipped:
            self._results.report(f"{self.step.name} has skipped {skipped:,} stored rows for which its query fails")

    def add(
        self, topic: str, table: pa.Table, rows: RowGroup, dead: dict[int, str], keys: Mapping[int, str] | None = None
    ) -> list[StepResult]:
        """Applies new rows of a topic, and returns the results. Raises StepFailed.

        Args:
            table: The rows as `to_rows` returns them. For a table, it has only the newest row of each key.
            dead: Receives the index and reason for each failing row, if the step dead-letters such rows.
            keys: For a table, the key of each changed or deleted row, by its index.
        """
        indexes = table[INDEX].to_pylist() if keys is None else sorted(keys)
        if not indexes or not self._plan()[0].follows(topic):
            return []
        ids = None if keys is None else {index: json.dumps(key) for index, key in keys.items()}
        time_us = max((one for one in rows.publish_times_us if one is not None), default=0)
        return self._add(Event(topic, Change(table.drop_columns([TIME]), ids), time_us), indexes, rows, dead)

    def _add(self, whole: Event, indexes: Sequence[int], rows: RowGroup, dead: dict[int, str]) -> list[StepResult]:
        """Applies the rows of an event that have these consecutive indexes."""
        assert whole.change is not None
        table, ids, _ = whole.change
        is_inside = (pc.field(INDEX) >= indexes[0]) & (pc.field(INDEX) <= indexes[-1])
        change = Change(table.filter(is_inside), ids, [] if ids is None else [ids[index] for index in indexes])
        try:
            return self._apply(whole._replace(change=change))
        except _FAILURES as error:
            if len(indexes) > 1:
                halves = indexes[: len(indexes) // 2], indexes[len(indexes) // 2 :]
                return [result for half in halves for result in self._add(whole, half, rows, dead)]
            reason = self._explained(error)
            if self.step.errors == "stop" or isinstance(error, NOT_OF_A_ROW):
                remedy = "" if isinstance(error, (*NOT_OF_A_ROW, NullKey)) else '; errors="dead-letter" skips such rows'
                row = rows[indexes[0]]
                raise StepFailed(f"{reason} {row.described}{remedy}", _row=row) from None
        dead.setdefault(indexes[0], reason)
        # If the input is a table, the failing row still replaces the former row of its key. That former row must
        # therefore be removed from the results.
        return self._apply_or_stop(whole._replace(change=change._replace(rows=table.slice(0, 0))))

    def expire(self, now_us: int | None) -> list[StepResult]:
        """Forgets some of the keys that have expired, and returns the results. Raises StepFailed."""
        return self._apply_or_stop(Event(time_us=now_us or 0, expires_us=now_us))

    def _apply_or_stop(self, event: Event) -> list[StepResult]:
        try:
            return self._apply(event)
        except _FAILURES as error:
            raise StepFailed(self._explained(error)) from None

    def _apply(self, event: Event) -> list[StepResult]:
        """Returns the results of an event. If it raises, the state is unchanged."""
        found, upserts = self._plan()
        try:
            output = found.feed.run(found.feed.query, event)
            types = {name: str(type) for name, type in found.feed.columns.items()}
            rows: list[dict[str, Any]] = [row for table in output.rows for row in rows_of(table, types)]
            rows = self.forms.with_integers(rows, types) if rows else rows
            if self._results.quotients.get(self.step.target):
                rows = list(map(dict, self._results.with_floats(self.step.target, rows)))
            if found.feed.is_changing:
                results = upserts.results(rows, output.ids, output.replaced)
            else:
                has_key = self.step.keys and not is_sink(self.step.target)
                results = [step_result(to_json(row), upserts.key_of(row) if has_key else None, None) for row in rows]
            if rows:
                self._results.check(self.step.target, rows)
        except BaseException:
            self._context.state.undo()
            raise
        self._context.state.keep()
        return results

    def _explained(self, error: Exception) -> str:
        types = {name: type for topic in self.step.topics for name, type in self._columns[topic].types.items()}
        return explained(error, self.step, types)
