"""Keeps the numbers of one row from changing the results of other rows.

An inferred column is BIGINT until some row has a fraction, and DOUBLE afterwards. Expressions such as `price::VARCHAR`,
`price // 3` and `price * 1.1` give different results for the two types. The same applies when a column widens to hold
longer integers or more decimal places.

1. A query without windows reads each row of its stream with the types that the row has by itself, unless DuckDB would
   round a JSON value to compare it with such a type.
2. The rows of a window or table share their types. If a query's results depend on such a shared type, the run stops
   when the type would have to change, or when a row's number would have to be read as another type. The error gives the
   declaration to add. The row is not made a dead letter instead, because the order of the rows would then decide which
   rows are missing from the results.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, TopicColumns, is_bulk
from magnetar.pipelines._model.converters import fits
from magnetar.pipelines._model.field_paths import FieldPath, path_text, values_at, with_types
from magnetar.pipelines._model.guards import Guard, is_rounded
from magnetar.pipelines._model.json_values import object_of
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import (
    BIGINT,
    DOUBLE,
    FINE_DECIMAL,
    LONG_INTEGER,
    OPEN_DECIMAL,
    ValueType,
    arrow_type,
    type_name,
)
from magnetar.pipelines._sql.query_plans import QueryPlans

_Types: TypeAlias = Mapping[FieldPath, ValueType]

_KINDS = (BIGINT, DOUBLE, LONG_INTEGER, OPEN_DECIMAL, FINE_DECIMAL)
"""The types of the fields that can widen. Rows refer to them by index, because Arrow's types are slow to hash."""
_INTEGER, _FRACTION, _LONG, _OPEN, _FINE = range(5)
_NO_VALUE = -1


class RowNumbers:
    """Applies rule 1 to the stream of one query.

    Args:
        columns: The columns of all topics that the query reads.
    """

    def __init__(
        self, connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns], topic: str
    ) -> None:
        self._columns, self._plans = columns[topic], QueryPlans(connection, step, columns, topic)
        self._numbers = _number_fields(self._columns)
        self._used: _Types | None = None
        self._rounding: list[tuple[FieldPath | None, Guard]] = []

    def parts(self, table: pa.Table, rows: RowGroup) -> Iterator[pa.Table]:
        """Divides rows by their own types of the fields that the query computes with, and casts them to these types."""
        if _have_own_types(self._numbers, table):
            yield table
            return
        if self._used is None:
            found = self._plans.fields(_both_types(self._numbers), lambda difference: difference.computes)
            self._used = {path: self._numbers[path] for path in found}
            self._rounding = self._plans.rounding({path: _narrow(type) for path, type in self._used.items()})
            if any(path is None for path, _ in self._rounding):  # A row does not say which values a join will find.
                self._used = {path: type for path, type in self._used.items() if found[path].revealing}
        if _have_own_types(self._used, table):
            yield table
            return
        if self._rounding and any(wide := [self._is_rounded(rows[at].payload) for at in table[INDEX].to_pylist()]):
            yield table.filter(wide)
            table = table.filter(pc.invert(wide))
        for kinds, places in _by_kinds(self._columns, self._used, table, rows).items():
            own = zip(self._used.items(), kinds, strict=True)
            types = {path: _narrow(type) if kind == _NO_VALUE else _KINDS[kind] for (path, type), kind in own}
            yield _cast(table.take(pa.array(places, pa.int64())), self._columns, types)

    def _is_rounded(self, payload: bytes) -> bool:
        """Returns whether narrower types would make the query round a JSON value of this row."""
        row = self._columns.fields(object_of(payload))
        return any(
            is_rounded(list(values_at(row, path)), guard.keys, guard.places or 0)
            for path, guard in self._rounding
            if path is not None
        )


class SharedNumbers:
    """Applies rule 2 to a table that a query reads, or to a stream that it reads in windows.

    Args:
        columns: The columns of all topics that the query reads.
    """

    def __init__(
        self, connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns], topic: str
    ) -> None:
        self._step, self._topic, self._columns = step, topic, columns[topic]
        self._plans = QueryPlans(connection, step, columns, topic)
        numbers = _number_fields(self._columns)
        self._numbers = {path: type for path, type in numbers.items() if type in (BIGINT, DOUBLE)}
        self._shown: _Types | None = None

    @property
    def shown(self) -> _Types:
        """The fields whose type the query shows for single rows, as opposed to aggregates of rows."""
        if self._shown is None:
            found = self._plans.fields(
                _both_types(self._numbers), lambda one: not all(call.follows_aggregate for call in one.revealing)
            )
            self._shown = {path: self._numbers[path] for path in found}
        return self._shown

    def check_rows(self, table: pa.Table, rows: RowGroup) -> None:
        """Raises InvalidArgument if the query would show a number of these rows in another form than the row has."""
        if _have_own_types(self._numbers, table) or _have_own_types(self.shown, table):
            return
        for kinds in _by_kinds(self._columns, self.shown, table, rows):
            for (path, type), kind in zip(self.shown.items(), kinds, strict=True):
                if kind != _NO_VALUE and _KINDS[kind] != type:
                    raise self._error(self._columns, path, DOUBLE)

    def check_widening(self, former: TopicColumns) -> None:
        """Raises InvalidArgument if the query would show that a field has a wider type than in the former columns."""
        before, now = _number_fields(former), _number_fields(self._columns)
        now |= {(name,): type for name, type in self._columns.inferred.items() if pa.types.is_decimal(type)}
        wider = {path: (type, now[path]) for path, type in before.items() if now.get(path, type) != type}
        for path, found in self._plans.fields(wider, lambda one: one.revealing).items():
            if now[path] != LONG_INTEGER or found.type_dependent:  # Both integer types have the same text.
                raise self._error(self._columns, path, now[path])

    def _error(self, columns: TopicColumns, path: FieldPath, type: ValueType) -> InvalidArgument:
        declaration = json.dumps({path[0]: with_types(columns.types, {path: type})[path[0]]})
        return InvalidArgument(
            f"only some values of {path_text(path)} need the type {type_name(type)}, which would change how the query "
            f"formats or divides the other values: declare the type with columns={declaration} "
            f"(step=`{self._step.name}` topic=`{self._topic}`)"
        )


def _number_fields(columns: TopicColumns) -> dict[FieldPath, ValueType]:
    """Returns the type of each numeric field whose type depends on the rows."""
    return {
        field.path: field.type
        for field in columns.nested_fields(declared=False)
        if field.type in _KINDS and (field.is_inferred or field.shape.text == "decimal")
    }


def _narrow(type: ValueType) -> ValueType:
    return OPEN_DECIMAL if type in (OPEN_DECIMAL, FINE_DECIMAL) else BIGINT


def _both_types(fields: _Types) -> dict[FieldPath, tuple[ValueType, ValueType]]:
    narrow = {path: _narrow(type) for path, type in fields.items()}
    return {path: (type, DOUBLE if type == BIGINT else FINE_DECIMAL) for path, type in narrow.items()}


def _have_own_types(fields: _Types, table: pa.Table) -> bool:
    """Returns whether it is certain, without a look at the rows, that each row by itself has these types."""
    return all(type == OPEN_DECIMAL or (type == BIGINT and is_bulk(table)) for type in fields.values())


def _by_kinds(
    columns: TopicColumns, fields: _Types, table: pa.Table, rows: RowGroup
) -> dict[tuple[int, ...], list[int]]:
    """Groups the positions in the table by the index in _KINDS of the type that the row has for each field."""
    usual = tuple(map(_KINDS.index, fields.values()))
    found: dict[tuple[int, ...], list[int]] = {}
    for place, (index, is_usual) in enumerate(zip(table[INDEX].to_pylist(), _are_usual(fields, table), strict=True)):
        kinds = usual
        if not is_usual:
            payload = rows.payloads[index]
            row = columns.fields(object_of(payload if payload.startswith(b"{") else rows[index].payload))
            kinds = tuple(_kind_of(values_at(row, path), kind) for path, kind in zip(fields, usual, strict=True))
        found.setdefault(kinds, []).append(place)
    return found


def _are_usual(fields: _Types, table: pa.Table) -> Sequence[bool]:
    """Returns for each row whether it clearly has the types of the columns. Such a row need not be parsed again."""
    found = pa.repeat(True, len(table))
    for path, type in fields.items():
        if type == DOUBLE and len(path) == 1:
            found = pc.and_(found, pc.not_equal(table[path[0]], pc.floor(table[path[0]])).fill_null(False))
        elif not _have_own_types({path: type}, table):
            return [False] * len(table)
    return list(found.to_pylist())


def _kind_of(values: Sequence[object], column_kind: int) -> int:
    if not values:
        return _NO_VALUE
    if column_kind in (_OPEN, _FINE):
        return _OPEN if all(fits(OPEN_DECIMAL, value, "") for value in values) else column_kind
    integers = [value for value in values if isinstance(value, int)]
    if len(integers) < len(values):
        return _FRACTION
    return _INTEGER if min(integers) >= -(1 << 63) and max(integers) < 1 << 63 else column_kind


def _cast(table: pa.Table, columns: TopicColumns, types: _Types) -> pa.Table:
    for name, type in with_types(columns.types, types).items():
        if type != columns.types[name]:
            try:
                table = table.set_column(table.schema.get_field_index(name), name, table[name].cast(arrow_type(type)))
            except pa.ArrowInvalid:  # A list has both 1.0 and an integer that no DOUBLE holds.
                continue
    return table
