"""Converts a topic's rows to tables, and adds or widens a column at exactly the first row that needs the change.

A group of rows is divided at each such row. The columns that a row is read with therefore depend only on the rows
before it, and not on how the rows were grouped.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from itertools import product
from typing import NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.pipelines._model.binary_unions import with_tags
from magnetar.pipelines._model.columns import INDEX, OWN, ROWS_MIN, TIME, TopicColumns, misfits, to_rows, with_nulls
from magnetar.pipelines._model.converters import fits, to_array
from magnetar.pipelines._model.evolution.versions import document_fields, replaces, types_for
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.inference import Inference
from magnetar.pipelines._model.json_values import object_of
from magnetar.pipelines._model.result_origins import reads_by_position, reads_rows_as_values, reads_whole_rows
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.sql.column_uses import needs_values, spells
from magnetar.pipelines._model.sql.message_columns import with_message_columns
from magnetar.pipelines._model.steps import SqlStep, StreamInput, TableInput
from magnetar.pipelines._model.topic_schema import TopicSchema
from magnetar.pipelines._model.value_types import COLUMNS_MAX, OPEN_DECIMAL, ValueType, arrow_type, type_name
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._state.result_columns import ResultColumns

VERDICTS_MAX = 100
"""The size of the cache that records whether DuckDB accepts the queries with a given set of columns."""


class Part(NamedTuple):
    """Consecutive rows that have the same columns.

    Attributes:
        start: The position of the first row in the whole group. The row indexes in the INDEX column and in `unfit` are
            relative to this position.
        table: The rows that some step can use.
        unfit: The index and reason for each row that some step cannot use, because it does not fit the columns.
        left_out: The indexes of those of them in `table` that each step must not get, by step name.
    """

    start: int
    rows: RowGroup
    columns: TopicColumns
    table: pa.Table
    unfit: list[tuple[int, str]]
    left_out: Mapping[str, Sequence[int]] = {}

    def for_step(self, step: SqlStep, table: pa.Table) -> pa.Table:
        """Returns those rows of `table`, or of a part of it, that a step gets."""
        indexes = self.left_out.get(step.name)
        return table.filter(pc.invert(pc.is_in(table[INDEX], pa.array(indexes, pa.int64())))) if indexes else table


class GrowingColumns:
    """Decides how the columns of one topic grow.

    Args:
        steps: The steps that read the topic.
        columns_of: Returns the columns of a topic, or None if they are not known yet.
    """

    def __init__(
        self,
        of: StreamInput | TableInput,
        steps: Sequence[SqlStep],
        connection: duckdb.DuckDBPyConnection,
        columns_of: Callable[[str], TopicColumns | None],
    ) -> None:
        self._topic, self._steps, self._connection, self._columns_of = of.topic, steps, connection, columns_of
        self._message_columns = of.message_columns
        names = [of.key or ""] if isinstance(of, TableInput) else []
        self._text = " ".join([*names, *(f"{step.query} {step.key or ''}" for step in steps)]).lower()
        self._needs_types = any(is_sink(step.target) for step in steps) or "natural " in self._text
        self._is_read_by_windows = any(
            reads_whole_rows(step.query) or step.session
            for step in steps
            if step.is_running or (step.every_us and of in (*step.streams, *step.histories))
        )
        """Whether the results of windows or running queries may show columns that no query names."""
        self._keeps_rows = isinstance(of, TableInput) or any(step.is_running or step.every_us for step in steps)
        self._table = of if isinstance(of, TableInput) else None
        self._users: dict[str, list[SqlStep]] = {of.time: [*steps]} if of.time else {}
        self._verdicts: dict[tuple[tuple[str, str], ...], bool] = {}

    def parts(self, columns: TopicColumns, rows: RowGroup, *, stops: bool = True) -> Iterator[Part]:
        """Converts the rows, starting with these columns. With `stops`, raises StepFailed as `_part` does."""
        start, size = 0, len(rows)
        while start < len(rows):
            some = rows if size == len(rows) and not start else RowGroup(rows[start : start + size])
            some = with_message_columns(self._message_columns, with_tags(columns, some))
            table, unfit = to_rows(columns, some)
            for at, (index, _) in enumerate(unfit):
                if self._widened(columns, some[index]) == columns:
                    continue
                before = table.filter(pc.less(table[INDEX], index))
                columns = columns.with_large(before)
                if (wider := self._widened(columns, some[index])) != columns:
                    if index:
                        yield self._part(Part(start, RowGroup(some[:index]), columns, before, unfit[:at]), stops)
                    # Continue with a small part, because the next rows may change the columns again.
                    start, size, columns = start + index, ROWS_MIN, wider
                    break
            else:
                columns = columns.with_large(table)
                yield self._part(Part(start, some, columns, table, unfit), stops)
                start, size = start + len(some), 4 * size

    def with_decimals(self, columns: TopicColumns, sample: Sequence[InputRow], results: ResultColumns) -> TopicColumns:
        """Gives a decimal type back to the columns that became JSON because their first values have many digits.

        JSON passes the text of any decimal on to an existing numeric column, but a new column would store strings.
        """
        for name, defined in columns.schema.types.items():
            is_open = defined in (OPEN_DECIMAL, pa.list_(OPEN_DECIMAL)) and name not in columns.fixed
            if is_open and "JSON" in columns.types.get(name, "") and self._creates_json(columns, name, results):
                values = [object_of(row.payload).get(name) for row in sample if _is_valid_row(columns, row)]
                misfits = {type_name(one): len(to_array(one, values, name)[1]) for one in types_for(defined)}
                if not misfits[best := min(misfits, key=misfits.__getitem__)] or columns.is_mirrored:
                    columns = replace(columns, types={**columns.types, name: best})
        return columns

    def _creates_json(self, columns: TopicColumns, name: str, results: ResultColumns) -> bool:
        """Returns whether a sink may get a new JSON column because this column lacks the type of its schema."""
        defined = replace(columns, types={**columns.types, name: type_name(columns.schema.types[name])})
        for step in self._steps:
            passed = [name] if self._is_named(name) or reads_whole_rows(step.query) else []
            if known := self._inputs(step, columns):
                plans = (planned_columns(self._connection, step, known | {self._topic: c}) for c in (columns, defined))
                before, after = (dict(one or ()) for one in plans)
                passed = [one for one, type in before.items() if "JSON" in type and after.get(one, type) != type]
            if any(results.may_create(step.target, one) for one in passed):
                return True
        return False

    def _widened(self, columns: TopicColumns, row: InputRow) -> TopicColumns:
        """Returns the columns that the row needs. A row that no step could use even then changes nothing."""
        wider = columns.widened([row], Inference(columns.large, columns.units, self._may_be_json))
        wider = wider if self._keeps_rows else _retyped(wider, row)
        if wider == columns or len(wider.types) > COLUMNS_MAX:
            return columns
        wider = self.accepted(columns, wider)
        users = {step.name for name in misfits(wider, row) for step in self._users_of(name)}
        return columns if len(users) == len(self._steps) else wider

    def _part(self, part: Part, stops: bool) -> Part:
        """Gives the rows that do not fit to the steps that use none of the fields at fault.

        Raises:
            StepFailed: Another step would lose a new row, and does not allow dead letters.
        """
        if not part.unfit:
            return part
        columns, kept, unfit, left_out = part.columns, list[int](), list[tuple[int, str]](), dict[str, list[int]]()
        for index, reason in part.unfit:
            row = part.rows[index]
            # A field that only needs a wider column is no reason to declare one, so the others are named first.
            fields = misfits(columns, row)
            wider = columns.widened([row], Inference(columns.large, columns.units, self._may_be_json))
            used = [name for name in {**misfits(wider, row), **fields} if name in fields and self._users_of(name)]
            users = {step.name: step for name in used for step in self._users_of(name)}
            if users and self._table is not None:  # All steps share the rows of a table.
                users = {step.name: step for step in self._steps}
            if stops and row.is_new and any(step.errors == "stop" for step in users.values()):
                raise StepFailed(f"{fields[used[0]]}; {_remedy(wider, used[0], row)} ({row.described})", _row=row)
            if users or not fields:
                unfit.append((index, fields[used[0]] if used else reason))
            if fields and len(users) < len(self._steps):
                kept.append(index)
                for name in users:
                    left_out.setdefault(name, []).append(index)
        if not kept:
            return part._replace(unfit=unfit)
        table = pa.concat_tables([part.table.replace_schema_metadata(), with_nulls(columns, part.rows, kept)])
        table = table.take(pc.sort_indices(table[INDEX]))
        return Part(part.start, part.rows, columns.with_large(table), table, unfit, left_out)

    def _users_of(self, name: str) -> Sequence[SqlStep]:
        """Returns the steps whose results may depend on a column. In case of doubt, a step counts."""
        if name not in self._users:
            is_key = self._table is not None and (self._table.key or "").lower() == name.lower()
            users = [step for step in self._steps if is_key or _may_use(step, name)]
            if len(self._users) > 2 * COLUMNS_MAX:
                return users
            self._users[name] = users
        return self._users[name]

    def with_unused(self, columns: TopicColumns) -> TopicColumns:
        """Marks the columns of a table that no step uses."""
        if self._table is None:
            return columns
        return replace(columns, unused=frozenset(name for name in columns.types if not self._users_of(name)))

    def followed(self, columns: TopicColumns, schema: TopicSchema, *, has_rows: bool) -> TopicColumns:
        """Returns the columns for a new version of the schema. Raises StepFailed if a query cannot follow it.

        Args:
            has_rows: Whether the queries have been checked against `columns` in this run, and may have received rows.
        """
        new = columns.with_schema(schema)
        has_additions = len(new.types) > len(columns.types)
        if new.is_mirrored:
            self._check_hidden(new)
            for name, type in columns.types.items():
                if replaces(arrow_type(type), arrow_type(new.types[name])):
                    columns = self._with_type(columns, name, new.types[name], has_rows=has_rows)
        new = self.accepted(columns, new) if has_rows else new
        self._check_dropped(new, renamed={*new.dropped} - {*columns.dropped} if has_additions else ())
        return new

    def check_renamed(self, columns: TopicColumns, sample: Sequence[InputRow]) -> None:
        """Raises StepFailed if a query reads a column that may have been renamed since the topic's first rows."""
        rows = (object_of(row.payload) for row in sample if _is_valid_row(columns, row)) if columns.dropped else ()
        self._check_dropped(columns, {name for row in rows if columns.schema.types.keys() - row for name in row})

    def _check_dropped(self, columns: TopicColumns, renamed: Collection[str]) -> None:
        """Raises StepFailed if a query needs a dropped column. The values of `renamed` columns may still exist."""
        for name, step in product(filter(self._is_named, columns.dropped), self._steps):
            may_copy = name not in renamed and is_sink(step.target) and not self._keeps_rows and len(step.topics) == 1
            is_needed = needs_values(step.query, name, columns.schema.types, may_copy=may_copy)
            if is_needed and self._refers_to(step, columns, name):
                raise StepFailed(
                    f"a query reads the column {name}, which the mirrored table no longer has: change the query, or "
                    f"declare columns={json.dumps({name: columns.types[name]})} to read NULL (topic=`{self._topic}`)"
                )

    def _check_hidden(self, columns: TopicColumns) -> None:
        """Raises StepFailed if a sink would lack a column that queries cannot see, or a query would read its twin."""
        for name, step in product(sorted(columns.schema.types.keys() - columns.types.keys()), self._steps):
            is_confused = spells(step.query, name) and self._refers_to(step, columns, name)
            if is_confused or (is_sink(step.target) and self._returns_all(step, columns)):
                raise StepFailed(
                    f"queries cannot see the column {name}, whose name is reserved or differs from another only "
                    f"in case: rename it, or select the other columns by name (topic=`{self._topic}`)"
                )

    def _refers_to(self, step: SqlStep, columns: TopicColumns, name: str) -> bool:
        others = {other: type for other, type in columns.types.items() if other.lower() != name.lower()}
        return self._can_plan(step, columns) and not self._can_plan(step, replace(columns, types=others))

    def _returns_all(self, step: SqlStep, columns: TopicColumns) -> bool:
        """Returns whether one more column may change the results of a query."""
        if (known := self._inputs(step, columns)) is None or reads_rows_as_values(step.query):
            return reads_whole_rows(step.query)
        wider = known | {self._topic: replace(columns, types={**columns.types, f"{OWN}other": "BOOLEAN"})}
        return planned_columns(self._connection, step, known) != planned_columns(self._connection, step, wider)

    def _inputs(self, step: SqlStep, columns: TopicColumns) -> dict[str, TopicColumns] | None:
        """Returns the columns of all topics of a step, with `columns` for this topic, or None if some are unknown."""
        known = {topic: one for topic in step.topics if (one := self._columns_of(topic))} | {self._topic: columns}
        return known if known.keys() >= {*step.topics} else None

    def _with_type(self, columns: TopicColumns, name: str, type: str, *, has_rows: bool) -> TopicColumns:
        new = replace(columns, types={**columns.types, name: type})
        change = f"the column {name} of {self._topic} has changed from {columns.types[name]} to {type}"
        if self._is_valid(columns) and not self._is_valid(new):
            raise StepFailed(f"{change}, which makes a query invalid: change the query, for example with a cast")
        if has_rows and any(step.every_us for step in self._steps):
            raise StepFailed(f"{change}: restart the pipeline, which then reads the rows of its open windows again")
        return new

    def _may_be_json(self, path: str, _: ValueType) -> bool:
        """Returns whether a field may become JSON, which requires that the queries only copy it to their results.

        If a query used the field in an expression, changing the field's type would change what the expression means.
        A field that a query with windows reads cannot become JSON either. Open windows hold only the converted values
        of earlier rows, and cannot rebuild the original JSON. After a restart they would read that JSON from the topic,
        and the results would differ.
        """
        return not (self._needs_types or self._is_read_by_windows or self._is_named(re.split(r"[.\[]", path)[0]))

    def _is_named(self, name: str) -> bool:
        return _names(self._text, name)

    def accepted(self, columns: TopicColumns, wider: TopicColumns) -> TopicColumns:
        """Returns the wider columns without the changes that would make a query invalid.

        A new field whose column would make a query invalid is added to `hidden`, so that queries do not see it.
        """
        if wider.types == columns.types or self._is_valid(wider):
            return wider
        found = replace(wider, types=columns.types)
        for name, type in wider.types.items():
            if columns.types.get(name) != type:
                if self._is_valid(one_more := replace(found, types={**found.types, name: type})):
                    found = one_more
                elif name not in columns.types:
                    found = replace(found, hidden=found.hidden | {name})
        return found

    def _is_valid(self, columns: TopicColumns) -> bool:
        key = tuple(columns.types.items())
        if key not in self._verdicts:
            if len(self._verdicts) >= VERDICTS_MAX:
                self._verdicts.clear()
            self._verdicts[key] = all(self._can_plan(step, columns) for step in self._steps)
        return self._verdicts[key]

    def _can_plan(self, step: SqlStep, columns: TopicColumns) -> bool:
        """Returns whether DuckDB accepts a query with these columns."""
        if (known := self._inputs(step, columns)) is None:
            return True
        planned = planned_columns(self._connection, step, known)
        return planned is not None and len(dict(planned)) == len(planned)


def _is_valid_row(columns: TopicColumns, row: InputRow) -> bool:
    """Returns whether a row is one of a mirrored table, or was written with a schema and is valid under it."""
    accepts = columns.schema.accepts
    if columns.is_mirrored:
        with suppress(ValueError):
            return bool(object_of(row.payload))
    return row.value is not None and (accepts is None or accepts(row.value))


def _remedy(columns: TopicColumns, name: str, row: InputRow) -> str:
    skip = 'skip such rows with errors="dead-letter"'
    if (type := columns.types.get(name, "JSON")) == "JSON":
        return f"or {skip}"
    wide = "VARCHAR" if columns.is_mirrored and not pa.types.is_nested(arrow_type(type)) else "JSON"
    if columns.schema.has_decimals and name not in misfits(columns.declared({name: "DOUBLE"}, None), row):
        wide = "DOUBLE" if type.startswith("DECIMAL") else wide
    return f"declare a type that holds all values, such as columns={json.dumps({name: wide})}, or {skip}"


def _names(text: str, name: str) -> bool:
    """Returns whether the lowercase text of a query may name a column."""
    spelled = re.escape(name.lower().replace('"', '""'))
    return "columns(" in text or bool(re.search(rf"(?<!\w){spelled}(?!\w)", text))


def _may_use(step: SqlStep, name: str) -> bool:
    text = " ".join([step.query, *(step.session.per if step.session else ())]).lower()
    return _names(text, name) or _reads_unnamed(step.query)


@lru_cache(VERDICTS_MAX)
def _reads_unnamed(query: str) -> bool:
    """Returns whether a query may read columns as part of whole rows, by their positions, or in a natural join."""
    return reads_whole_rows(query) or reads_by_position(query) or "natural" in query.lower()


def _retyped(columns: TopicColumns, row: InputRow) -> TopicColumns:
    """Returns the columns with the types of the schema that a valid row needs. Earlier rows may not fit these types."""
    if not _is_valid_row(columns, row):
        return columns
    values, types = columns.fields(object_of(row.payload)), dict(columns.types)
    for name in (misfits(columns, row).keys() & columns.schema.types.keys()) - columns.fixed:
        fitting = (one for one in types_for(columns.schema.types[name]) if fits(one, values[name], name))
        types[name] = next(map(type_name, fitting), types[name])
    return replace(columns, types=types)


def note_origins(
    connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns], results: ResultColumns
) -> None:
    """Tells a sink which result columns are the JSON columns or the dropped columns of mirrored tables."""
    current = {}
    for topic in step.topics:
        known = columns[topic]
        documents, dropped = document_fields(known.shape.fields), known.dropped
        types = {
            name: type.replace("VARCHAR", "JSON") if name in documents else type
            for name, type in known.types.items()
            if name not in dropped
        }
        current[topic] = replace(known, types=types)
    gone: set[str] = set()
    if is_sink(step.target) and any(one.types != columns[topic].types for topic, one in current.items()):
        before, after = (dict(planned_columns(connection, step, one) or ()) for one in (columns, current))
        results.note_documents(
            step.target,
            [name for name in after if after[name] != before.get(name) and after[name] in ("JSON", "JSON[]")],
        )
        gone = before.keys() - after.keys() if after else gone
    if any(one.is_mirrored for one in current.values()):
        results.dropped[step.target] = gone


def planned_columns(
    connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns]
) -> list[tuple[str, str]] | None:
    """Returns the names and types of a query's results if its topics had these columns, or None if it were invalid."""
    with connection.cursor() as cursor:
        for one in step.inputs:
            table, bounds = to_rows(columns[one.topic], [])[0], step.window_columns(one.name)
            table = table.drop_columns([INDEX, TIME, *(name for name in table.column_names if name.lower() in bounds)])
            for name, type in bounds.items():
                table = table.append_column(name, pa.array([], arrow_type(type)))
            cursor.register(one.name, table)
            if isinstance(one, TableInput) and one in step.histories:
                cursor.register(one.history, table)
        try:
            found = cursor.sql(step.query)
            return list(zip(found.columns, map(str, found.types), strict=True))
        except duckdb.Error:
            return None
