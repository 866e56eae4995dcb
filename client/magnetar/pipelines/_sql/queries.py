"""Runs the queries of a pipeline: row by row, once for each window, or as running queries."""

import json
import os
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice
from typing import NamedTuple, TypeAlias

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN, TIME, TopicColumns, check_sample, find_columns, to_rows
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._model.functions import InputRow, StepFailed, StepResult
from magnetar.pipelines._model.guards import Guard
from magnetar.pipelines._model.json_values import DELETIONS
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.sql.message_columns import check_stored
from magnetar.pipelines._model.steps import SqlStep, TableInput
from magnetar.pipelines._model.topic_schema import NO_SCHEMA, Shape, TopicSchema
from magnetar.pipelines._model.value_types import NULL, ValueType, merged
from magnetar.pipelines._sql.decimals import create_views, exact_query
from magnetar.pipelines._sql.field_uses import guarded_fields
from magnetar.pipelines._sql.growing_columns import GrowingColumns, Part, note_origins, planned_columns
from magnetar.pipelines._sql.number_types import RowNumbers, SharedNumbers
from magnetar.pipelines._sql.opaque_fields import source_types
from magnetar.pipelines._sql.query_plans import inputs_of, reads_mirror
from magnetar.pipelines._sql.query_results import target_type
from magnetar.pipelines._sql.row_queries import RowQuery, check_columns, explained
from magnetar.pipelines._sql.running.step import RunningStep
from magnetar.pipelines._sql.running.table_keys import learn_table_key
from magnetar.pipelines._sql.tables import LOADED_ROWS, Table
from magnetar.pipelines._sql.window_steps import WindowStep
from magnetar.pipelines._sql.windows import LATE
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import is_sink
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
"""The DuckDB settings. They let a query read only the tables that it names, and make division by zero give NULL."""

NO_KEY = "the message has no key: pass key= to table() to name the key column"

_Query: TypeAlias = RowQuery | RunningStep | WindowStep


class QueryResults(NamedTuple):
    """The outcome of processing some rows.

    Attributes:
        results: Each target with its results.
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
        for function in pipeline._python_functions.values():
            function.register(self._connection)
        self._own_topics, self._of_functions = pipeline._own_topics, {step.target for step in pipeline.functions}
        self._inputs = {one.topic: one for step in pipeline.queries for one in step.inputs}
        joined = {one.topic for step in pipeline.queries if step.streams for one in step.tables}
        self._tables = {
            one.topic: Table(one, state, self._connection, results.report, is_joined=one.topic in joined)
            for one in self._inputs.values()
            if isinstance(one, TableInput)
        }
        plain = [step for step in pipeline.queries if step.every_us is None]
        self._steps = [RowQuery(step, self._connection, results) for step in plain if not step.is_running]
        self._running = [
            RunningStep(step, state, self._connection, results, pipeline.sinks.get(step.target))
            for step in plain
            if step.is_running
        ]
        with_windows = [step for step in pipeline.queries if step.every_us is not None]
        try:
            self.windows = [WindowStep(step, state, self._connection, results) for step in with_windows]
        except duckdb.OutOfMemoryException:
            raise _no_capacity(memory) from None
        self._columns: dict[str, TopicColumns] = {}
        self._queries = pipeline.queries
        self._row_numbers: dict[tuple[str, str], RowNumbers] = {}
        """By step name and topic. Like `_shared_numbers`, this is a cache that is emptied when any column changes."""
        self._shared_numbers: dict[str, list[SharedNumbers]] = {}
        self._unchecked: set[str] = set()
        """The topics whose stored columns have not yet been checked against the queries.

        A query may have been changed since the last run, and may need a column that only the topic's next rows add.
        """
        self._growing = {
            topic: GrowingColumns(
                of, [step for step in pipeline.queries if topic in step.topics], self._connection, self._columns.get
            )
            for topic, of in self._inputs.items()
        }
        for topic, row in list(state.rows(COLUMNS).items()):
            if topic in self._inputs:
                self._restore(topic, row.value)
        self._learn_from_queries()

    def _restore(self, topic: str, stored: bytes) -> None:
        """Uses the columns that an earlier run stored."""
        of = self._inputs[topic]
        try:
            if of.message_columns and topic in self._tables:
                check_stored(of.message_columns, (row.value for row in self._state.rows(f"table/{topic}").values()))
            columns = TopicColumns.decode(stored).declared({**of.columns, **of.message_columns}, of.time)
            if topic in self._tables and "format" not in json.loads(stored):
                columns = self._tables[topic].widened(columns)
            self._learn_key(topic, ())
            self._use(topic, columns)
        except InvalidArgument as error:
            raise InvalidArgument(f"{error} topic=`{topic}`") from None
        self._unchecked.add(topic)

    @property
    def topics(self) -> Sequence[str]:
        """The topics that the queries read, tables first."""
        return [*self._tables, *(topic for topic in self._inputs if topic not in self._tables)]

    @property
    def mirrored(self) -> list[str]:
        """The topics with the rows of mirrored tables, or with the results of a query on such topics."""
        return [topic for topic, columns in self._columns.items() if columns.is_mirrored]

    def report_unfit_rows(self) -> None:
        """Reports the stored rows that do not fit their tables. Call it when the tables have been read to the end."""
        for table in self._tables.values():
            table.report_unfit()

    @property
    def without_columns(self) -> list[str]:
        """The topics whose columns are not known yet. Call `learn` for them first.

        The topics that the pipeline writes to are left out. They get the columns of the queries that write to them, or
        those of a function's first results.
        """
        return [topic for topic in self._inputs if topic not in self._columns and topic not in self._own_topics]

    def _learn_from_queries(self) -> None:
        """Sets the columns of the pipeline's own topics, as far as they are known before the first result."""
        for topic in (one for one in self._own_topics if one in self._inputs and one not in self._columns):
            writers = [one for one in self._with_columns if one.step.target == topic]
            is_known = len(writers) == sum(step.target == topic for step in self._queries)
            if self._inputs[topic].columns if topic in self._of_functions else is_known:
                self._learn(topic, [], NO_SCHEMA)

    def _schema_of(self, topic: str) -> TopicSchema:
        """Returns the columns of the results that queries write to a topic."""
        types = self._types_of(topic)
        writers = [step for step in self._queries if step.target == topic]
        is_derived = bool(types) and len(writers) == 1 and topic not in self._of_functions
        is_mirrored = is_derived and all(self._columns[one].is_mirrored for one in writers[0].topics)
        shape = Shape(self._shapes_of(topic), source_type=TABLE if is_mirrored else "")
        return TopicSchema(types, shape, results=self._results.published.get(topic, {}))

    def _types_of(self, topic: str) -> dict[str, ValueType]:
        types: dict[str, ValueType] = {}
        for one in self._with_columns:
            for name, type in self._result_types(one) if one.step.target == topic else ():
                with suppress(KeyError):  # `check_columns` reports a type that results cannot have.
                    types[name] = merged(types.get(name, NULL), target_type(type))
        return types

    def _shapes_of(self, topic: str) -> dict[str, Shape]:
        """Returns the original types of the results, or their items, that queries pass on to a topic as text."""
        return {
            name: Shape(items=Shape(source_type=type), source_type=type)
            for step in (one.step for one in self._with_columns if one.step.target == topic)
            for name, type in source_types(self._connection, step.query, list(inputs_of(step, self._columns))).items()
        }

    def columns(self) -> dict[str, Mapping[str, str]]:
        """Returns the DuckDB type of each column, for each topic whose columns are known."""
        return {topic: columns.types for topic, columns in self._columns.items()}

    def results(self) -> dict[str, Mapping[str, str]]:
        """Returns the result columns by step name, for each step whose input columns are known."""
        return {one.step.name: dict(self._result_types(one)) for one in self._with_columns}

    @property
    def _with_columns(self) -> list[_Query]:
        """The queries for which the columns of all topics are known."""
        steps: list[_Query] = [*self._steps, *self._running, *self.windows]
        return [one for one in steps if self._columns.keys() >= {*one.step.topics}]

    def add_columns(self, topic: str, registered: TopicSchema) -> None:
        """Applies the new fields, types, defaults and aliases of a topic's schema."""
        if (known := self._columns.get(topic)) is None or (known.is_mirrored and registered == NO_SCHEMA):
            return
        self._grow(topic, self._growing[topic].followed(known, registered, has_rows=topic not in self._unchecked))
        for step in self._readers(topic, self._columns):
            note_origins(self._connection, step, self._columns, self._results)
            if self._columns[topic].is_mirrored and step.target in self._columns:
                self.add_columns(step.target, self._schema_of(step.target))

    def learn(self, topic: str, sample: Sequence[InputRow], registered: TopicSchema = NO_SCHEMA) -> bool:
        """Infers a topic's columns from its schema and first rows.

        Returns:
            False if the topic has no schema, no rows and no declared columns.

        Raises:
            InvalidArgument: The rows do not fit the declaration, or a query refers to a missing column.
        """
        is_known = self._learn(topic, sample, registered)
        self._learn_from_queries()
        return is_known

    def _learn(self, topic: str, sample: Sequence[InputRow], registered: TopicSchema) -> bool:
        of, registered = self._inputs[topic], self._schema_of(topic) if topic in self._own_topics else registered
        full = [row for row in sample if row.payload not in DELETIONS]
        try:
            found = find_columns(full, time=of.time, declared=of.columns, registered=registered)
        except InvalidArgument as error:
            raise InvalidArgument(f"{error} topic=`{topic}`") from None
        if not found.types:
            if full:
                reasons = [reason for _, reason in to_rows(TopicColumns({}), full, stored=True)[1]]
                why = reasons[0] if reasons else "the rows are empty"
                raise InvalidArgument(f"queries need JSON objects with columns: {why} (topic=`{topic}`)")
            return False
        if of.message_columns:
            found = found.declared({**of.columns, **of.message_columns}, of.time)
        self._growing[topic].check_renamed(found, full)
        found = self._growing[topic].with_decimals(found, full, self._results)
        found = replace(found, guarded=self._guarded_fields(topic, {**self._columns, topic: found}))
        parts = self._growing[topic].parts(found, RowGroup(full), stops=False)
        unfit = [one for part in parts for one in part.unfit]
        if found.fixed or not found.is_mirrored:  # The first rows of a mirrored table may precede a migration.
            check_sample(topic, len(full), unfit)
        if isinstance(of, TableInput) and of.key is None:
            without_key = [(index, NO_KEY) for index, row in enumerate(full) if row.key is None]
            check_sample(topic, len(full), without_key)
        self._learn_key(topic, full)
        self._use(topic, found)
        self._check(topic)
        for numbers in self._shared(topic):
            numbers.check_rows(*_converted(found, full))
        return True

    def _learn_key(self, topic: str, rows: Sequence[InputRow]) -> None:
        """Lets the running queries inherit the key columns of a table, once its first row has shown them."""
        if topic in self._tables and topic not in self._own_topics and learn_table_key(self._state, topic, rows):
            for one in self._running:
                one.use(self._columns)

    def handle(
        self,
        topic: str,
        rows: Sequence[InputRow],
        again: Collection[str] = (),
        without: Collection[str] = (),
        *,
        is_repeated: bool = False,
    ) -> QueryResults:
        """Returns the results of these rows, in order. Raises StepFailed, which leaves the state partly changed.

        Args:
            again: The row-by-row steps that also handle the rows which are not new.
            without: The steps that do not get these rows of a stream.
            is_repeated: Whether other steps have had the rows, so that those which do not fit are dead letters already.
        """
        if topic not in self._columns and not self.learn(topic, rows[:SAMPLE_ROWS]):
            return QueryResults([], [])
        self._learn_key(topic, rows)
        if topic in self._unchecked:
            self._check_first(topic, rows)
        results: dict[str, list[StepResult]] = {}
        dead: list[tuple[int, str]] = []
        group, places = RowGroup.of(rows), range(len(rows)) if topic not in self._tables else _new_places(rows)
        # Skip the table rows that an earlier run has processed, because applying them again would undo later changes.
        if len(places) < len(group):
            group = RowGroup([group[index] for index in places])
        for part in self._growing[topic].parts(self._columns[topic], group):
            self._grow_for(topic, part)
            for one in self._running:
                if topic in one.step.topics:
                    results.setdefault(one.step.target, []).extend(chain(*one.begin(self._stored_rows)))
            is_table = topic in self._tables
            reasons = (
                self._change(topic, part, results) if is_table else self._add(topic, part, results, again, without)
            )
            reasons |= {} if is_repeated else dict(part.unfit)
            dead += [(places[part.start + at], why) for at, why in sorted(reasons.items()) if part.rows.is_new[at]]
        late = sum(reason == LATE for _, reason in dead)
        return QueryResults(list(results.items()), dead, late)

    def advance(self, now_us: int | None) -> list[tuple[str, list[StepResult]]]:
        """Starts the running queries that are new, expires keys, and returns the results.

        Args:
            now_us: The publish time up to which all input has been processed, or None to expire no key.

        Raises:
            InvalidArgument: A running query does not fit its stored state.
            StepFailed: A query failed.
        """
        found = list(self.begin_steps())
        for one in self._running:
            if one in self._with_columns and one.fits_columns():
                found.append((one.step.target, one.expire(now_us)))
        return found

    def begin_steps(self) -> Iterator[tuple[str, list[StepResult]]]:
        """Starts the running queries that are new, and yields their first results. Raises the errors of `advance`."""
        for one in self._running:
            if one in self._with_columns and one.fits_columns():
                if not one.has_begun:
                    self._check_query(one, strict=True)
                    for topic in self._unchecked.intersection(one.step.topics):
                        self._check_fields(topic, with_stored_rows=False)
                self._load_tables()
                yield from ((one.step.target, some) for some in one.begin(self._stored_rows))

    def definitions(self) -> dict[str, str]:
        """Returns what the state of each running query depends on, if that is known. Raises InvalidArgument."""
        return {one.step.name: text for one in self._running if one in self._with_columns and (text := one.definition)}

    def rewrites_decimals(self, step: SqlStep) -> bool:
        """Returns whether DuckDB by itself, as before release 0.7.0, would round some values of a query."""
        if not self._columns.keys() >= {*step.topics}:
            return False
        with self._connection.cursor() as cursor:
            create_views(cursor, {one.name: one.types for one in inputs_of(step, self._columns)})
            is_mirrored = reads_mirror(step, self._columns)
            return exact_query(cursor, step.query, is_mirrored=is_mirrored, widens=False) != step.query

    def check_step(self, name: str) -> None:
        """Raises InvalidArgument if a query does not fit the known columns."""
        for one in self._with_columns:
            if one.step.name == name:
                self._check_query(one, strict=True)

    def load_table(self, topic: str, rows: Sequence[InputRow]) -> None:
        """Applies rows to a table without passing them to any step. Raises StepFailed."""
        if topic in self._columns or self.learn(topic, rows[:SAMPLE_ROWS]):
            self._learn_key(topic, rows)
            for part in self._growing[topic].parts(self._columns[topic], RowGroup.of(rows)):
                self._grow_for(topic, part)
                self._tables[topic].change(part.rows, part.table)

    def _stored_rows(self, topic: str) -> Iterator[tuple[pa.Table, list[str]]]:
        return self._tables[topic].rows(self._columns[topic])

    def _grow_for(self, topic: str, part: Part) -> None:
        """Uses the columns of these rows. Raises StepFailed if their numbers would change other rows' results."""
        former = self._columns[topic]
        self._grow(topic, replace(part.columns, guarded=former.guarded))
        try:
            for numbers in self._shared(topic):
                if part.columns.types != former.types:
                    numbers.check_widening(former)
                numbers.check_rows(part.table, part.rows)
        except InvalidArgument as error:
            raise StepFailed(str(error)) from None

    def _readers(self, topic: str, columns: Mapping[str, TopicColumns]) -> list[SqlStep]:
        """Returns the queries that read a topic, if the columns of all their topics are known."""
        return [step for step in self._queries if topic in step.topics and columns.keys() >= {*step.topics}]

    def _shared(self, topic: str) -> list[SharedNumbers]:
        if topic not in self._shared_numbers:
            readers = self._readers(topic, self._columns)
            steps = [step for step in readers if step.every_us or step.is_running or topic in self._tables]
            self._shared_numbers[topic] = [SharedNumbers(self._connection, one, self._columns, topic) for one in steps]
        return self._shared_numbers[topic]

    def _numbers_of(self, step: SqlStep, topic: str) -> RowNumbers:
        if (step.name, topic) not in self._row_numbers:
            self._row_numbers[step.name, topic] = RowNumbers(self._connection, step, self._columns, topic)
        return self._row_numbers[step.name, topic]

    def _guarded_fields(self, topic: str, columns: Mapping[str, TopicColumns]) -> frozenset[str | Guard]:
        """Returns the guards that the queries need. Raises InvalidArgument if one would treat a value as its text."""
        steps, of = self._readers(topic, columns), self._inputs[topic]
        found = {step.name: guarded_fields(self._connection, step, columns, topic) for step in steps}
        # New values are not normalised if they must match keys that were stored as they were written.
        stored = {guard for one in self._running if one.keeps_spellings for guard in found.get(one.step.name, ())}
        kept = {one for one in stored if isinstance(one, Guard) and one.normalizes}
        kept |= {Guard(of.key)} if isinstance(of, TableInput) and of.key else set()
        return frozenset(guard for some in found.values() for guard in some - kept)

    def _check_first(self, topic: str, rows: Sequence[InputRow]) -> None:
        """Checks the queries against the stored columns. If they fail, retries with the fields of the next rows."""
        try:
            self._check(topic)
        except InvalidArgument:
            self._use(topic, self._columns[topic].with_new(rows[:SAMPLE_ROWS]))
            self._check(topic)
        self._unchecked.remove(topic)

    def _change(self, topic: str, part: Part, results: dict[str, list[StepResult]]) -> dict[int, str]:
        """Applies rows to a table, and returns the reason for each row that cannot be used. See `_add`."""
        table = self._tables[topic]
        without_key = table.change(part.rows, part.table)
        dead = dict([one for step in self.windows for one in step.change(topic, table.versions, part.rows)])
        for one in self._running:
            if topic in one.step.topics:
                results[one.step.target] += one.add(topic, table.newest, part.rows, dead, table.changed_keys)
        return dead | dict(without_key)

    def _add(
        self,
        topic: str,
        part: Part,
        results: dict[str, list[StepResult]],
        again: Collection[str],
        without: Collection[str],
    ) -> dict[int, str]:
        """Passes rows of a stream to its steps, and returns the reason for each row that a step cannot use.

        Args:
            results: Receives the results of the queries without windows, by target.
        """
        table, rows, name = part.table, part.rows, self._inputs[topic].name
        for joined in (one for step in self._queries if topic in step.topics for one in step.tables):
            if joined.topic in self._columns and self._columns[joined.topic].is_mirrored:
                self._tables[joined.topic].check_complete()
        deletions: list[int] = []
        if len(table) < len(rows):
            deletions = [at for at, payload in enumerate(rows.payloads) if payload in DELETIONS]
            self._check_events(topic, (rows[at] for at in deletions))
        windows = [one for one in self.windows if one.step.name not in without]
        dead = dict(found for one in windows for found in one.add(topic, part.for_step(one.step, table), rows))
        queries = [query for query in self._steps if topic in query.streams and query.step.name not in without]
        running = [one for one in self._running if topic in one.step.topics and one.step.name not in without]
        if not queries and not running:
            return dead
        with_old = table, deletions
        if not all(rows.is_new):
            table = table.filter(pa.array(rows.is_new, pa.bool_()).take(table[INDEX]))
            deletions = [at for at in deletions if rows.is_new[at]]
        self._load_tables()
        for one in running:
            results[one.step.target] += one.add(topic, part.for_step(one.step, table), rows, dead)
        for query in queries:
            numbers = self._numbers_of(query.step, topic)
            own, deleted = with_old if query.step.name in again else (table, deletions)
            own = part.for_step(query.step, own)
            results.setdefault(query.step.target, []).extend(query.run(name, own, rows, numbers, deleted, dead))
        self._connection.register(name, table.slice(0, 0).drop_columns([TIME]))
        return dead

    def _check_events(self, topic: str, deletions: Iterator[InputRow]) -> None:
        """Raises StepFailed if a deletion shows that a query may count rows which no longer exist."""
        for step in (one for one in self._queries if topic in one.assumes_events):
            for row in (one for one in deletions if one.is_new and one.key is not None):
                raise StepFailed(
                    "a message deletes its key, but the query has taken the rows of its topic for events: declare the "
                    f"topic with table(), or with stream() to ignore deletions (step=`{step.name}` {row.described})"
                )

    def _load_tables(self) -> None:
        for table in self._tables.values():
            table.load()

    def close_windows(self, now_s: float) -> list[tuple[str, list[StepResult]]]:
        """Returns the results of the next windows that can close, or an empty list if none can. Raises StepFailed."""
        self._load_tables()
        found = [(step.step.target, step.close(now_s)) for step in self.windows]
        return [(target, results) for target, results in found if results is not None]

    def _grow(self, topic: str, columns: TopicColumns) -> None:
        """Uses columns that have grown while the pipeline runs."""
        known = self._columns[topic]
        if hidden := [name for name in sorted(columns.hidden - known.hidden) if not name.lower().startswith(OWN)]:
            self._results.report(
                f"queries do not see some fields, because their names are not valid in SQL, differ from a column only "
                f"in case, or would make a query ambiguous (topic=`{topic}` fields=`{', '.join(map(repr, hidden))}`)"
            )
        self._use(topic, columns)
        if (columns.types, columns.shape) != (known.types, known.shape) and topic not in self._unchecked:
            self._check(topic, strict=False)

    def _use(self, topic: str, columns: TopicColumns) -> None:
        """Makes the topic visible to queries with these columns, and stores them."""
        columns = self._growing[topic].with_unused(columns)
        known, self._columns[topic] = self._columns.get(topic), columns
        if known == columns:
            return
        self._state.update(COLUMNS, topic, StateRow(columns.encode()))
        if known is not None and (known.types, known.shape) == (columns.types, columns.shape):
            return
        self._row_numbers, self._shared_numbers = {}, {}
        if topic in self._tables:
            self._tables[topic].use(columns)
            for step in self.windows:
                step.load(topic, columns)
        else:
            empty, _ = to_rows(columns, [])
            self._connection.register(self._inputs[topic].name, empty.drop_columns([TIME]))
            for step in self.windows:
                if topic in step.step.topics:
                    step.windows.use(self._inputs[topic].name, empty, columns)
        for step in self.windows:
            step.forms.use(self._columns)
            step.windows.retype(is_mirrored=reads_mirror(step.step, self._columns))
        for one in self._running:
            if topic in one.step.topics:
                one.use(self._columns)
        for query in self._steps:
            query.forms.use(self._columns)
            if topic in query.topics and self._columns.keys() >= {*query.topics}:
                query.use(self._types_in(query.step), is_mirrored=reads_mirror(query.step, self._columns))

    def _check(self, topic: str, *, strict: bool = True) -> None:
        """Raises InvalidArgument if a query that reads the topic does not fit its columns or its target."""
        for one in self._with_columns:
            if topic in one.step.topics:
                self._check_query(one, strict=strict)
        for other in dict.fromkeys(one for step in self._readers(topic, self._columns) for one in step.topics):
            self._check_fields(other, with_stored_rows=strict)

    def _check_query(self, one: _Query, *, strict: bool) -> None:
        as_json = any(self._columns[topic].infers_nested for topic in one.step.topics)
        types = self._result_types(one)
        check_columns(one.step, types, self._results, strict=strict, nested_as_json=as_json)
        if is_sink(one.step.target) and (decimals := {name for name, type in types if type.startswith("DECIMAL")}):
            floats = {
                name
                for name, type in planned_columns(self._connection, one.step, self._columns) or ()
                if type == "DOUBLE"
            }
            self._results.quotients.setdefault(one.step.target, set()).update(decimals & floats)
        if not is_sink(one.step.target):
            with suppress(InvalidArgument):  # Another step with this target may need a column that later rows add.
                self._results.published.setdefault(one.step.target, {}).update(self._types_of(one.step.target))
        note_origins(self._connection, one.step, self._columns, self._results)
        if one.step.target in self._columns:
            self.add_columns(one.step.target, self._schema_of(one.step.target))

    def _result_types(self, one: _Query) -> list[tuple[str, str]]:
        try:
            return list(one.windows.types().items()) if isinstance(one, WindowStep) else one.types()
        except duckdb.Error as error:
            is_mirrored = {*one.step.topics} <= {*self.mirrored}
            raise InvalidArgument(
                explained(error, one.step, self._types_in(one.step), is_mirrored=is_mirrored)
            ) from None

    def _check_fields(self, topic: str, *, with_stored_rows: bool) -> None:
        """Checks how the queries use a topic's fields. Raises InvalidArgument if a column must be declared.

        A query can be analysed only when the columns of all its topics are known. A table may have rows by then.
        """
        if (guarded := self._guarded_fields(topic, self._columns)) != self._columns[topic].guarded:
            self._columns[topic] = replace(self._columns[topic], guarded=guarded)
            if topic in self._tables:
                self._tables[topic].use(self._columns[topic])
        stored = self._state.rows(f"table/{topic}") if with_stored_rows and topic in self._tables else {}
        for numbers in self._shared(topic) if stored else ():
            rows = (InputRow(row.value) for row in stored.values())
            while numbers.shown and (some := list(islice(rows, LOADED_ROWS))):
                numbers.check_rows(*_converted(self._columns[topic], some))

    def _types_in(self, step: SqlStep) -> dict[str, str]:
        """Returns the type of each column that the step may read."""
        return {name: type for topic in step.topics for name, type in self._columns[topic].types.items()}


def _converted(columns: TopicColumns, rows: Sequence[InputRow]) -> tuple[pa.Table, RowGroup]:
    """Returns the rows that fit the columns as a table, and all rows as a group."""
    return to_rows(columns, rows, stored=True)[0], RowGroup(rows)


def _new_places(rows: Sequence[InputRow]) -> Sequence[int]:
    return [index for index, is_new in enumerate(RowGroup.of(rows).is_new) if is_new]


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
        raise InvalidArgument(f"the memory limit must be a size such as 500MB or 2GB (memory=`{memory}`)") from None
    return connection


def _no_capacity(memory: str | None) -> InvalidArgument:
    return InvalidArgument(f"queries need more memory: increase --memory (memory=`{memory}`)")
