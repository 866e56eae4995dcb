"""Keeps the inferred types of columns from affecting results, because those types depend on which rows came first.

SQL cannot tell a missing field from a null, and reads 10 as 10.0 once another row has had a fraction in that field. The
following two rules hide these effects in the results. Neither changes a value, and neither applies to columns that a
declaration or a schema defines.

1. A whole number in a result message is written as an integer if its type is fractional only because some input row had
   a fraction.
2. A field that a row-by-row query copies from its stream is written exactly as it was in the input row. A field that
   only a `*` selects is left out if the row lacks it.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, TypeAlias

import duckdb
import pyarrow as pa

from magnetar.pipelines._model.columns import TopicColumns, is_bulk
from magnetar.pipelines._model.json_values import LongNumber, object_of
from magnetar.pipelines._model.result_origins import FieldPath, named_columns
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import BIGINT, DOUBLE, ValueType, fields_of, type_name, with_scalars
from magnetar.pipelines._sql.growing_columns import planned_columns
from magnetar.pipelines._sql.query_results import target_type
from magnetar.pipelines._state.outbox import is_sink

Row: TypeAlias = dict[str, Any]

RESULT_TYPES_MAX = 256
"""The size of the cache for rule 1. The types of a query's results vary with those of its rows (`number_types.py`)."""


class ResultForms:
    """Applies the rules to the results of one step."""

    def __init__(self, step: SqlStep, connection: duckdb.DuckDBPyConnection) -> None:
        self._step, self._connection = step, connection
        self._columns: Mapping[str, TopicColumns] = {}
        self._integers: dict[tuple[str, ...], dict[str, ValueType]] = {}
        """For the types that the results have had, those that would be different without fractions in the input."""

    def use(self, columns: Mapping[str, TopicColumns]) -> None:
        """Sets the columns of the topics. Must be called whenever their types change."""
        self._columns, self._integers = columns, {}

    def with_integers(self, results: list[Row], types: Mapping[str, str]) -> list[Row]:
        """Applies rule 1 in place, and returns the results. `types` has the DuckDB type of each result column."""
        if (key := tuple(types.values())) not in self._integers:
            if len(self._integers) >= RESULT_TYPES_MAX:
                self._integers.clear()
            self._integers[key] = self._types_without_fractions(types)
        for name, type in self._integers[key].items():
            convert = _integer_converter(type)
            for result in results:
                result[name] = convert(result[name])
        return results

    def _types_without_fractions(self, types: Mapping[str, str]) -> dict[str, ValueType]:
        doubles = {name for name, type in types.items() if "DOUBLE" in type}
        if not doubles or is_sink(self._step.target):
            return {}
        narrow = {topic: _without_fractions(self._columns[topic]) for topic in self._step.topics}
        planned = planned_columns(self._connection, self._step, narrow) or ()
        return {name: target_type(type) for name, type in planned if name in doubles and type != types[name]}

    @cached_property
    def _named(self) -> dict[str, FieldPath]:
        return named_columns(self._step.query)

    def restore(self, results: list[Row], stream: str, table: pa.Table, rows: RowGroup, at: pa.ChunkedArray) -> None:
        """Applies rule 2 in place.

        Args:
            stream: The name of the stream in the query.
            table: The input rows, as `to_rows` returns them.
            at: For each result, the index of its input row.
        """
        if not results:
            return
        [columns] = [self._columns[one.topic] for one in self._step.streams if one.name == stream]
        inferred = {name.lower(): (name, type) for name, type in columns.inferred.items()}
        numbers = () if is_sink(self._step.target) else (DOUBLE,) if is_bulk(table) else (DOUBLE, BIGINT)
        passed: dict[str, Sequence[str]] = {}
        for name in results[0]:
            path = self._named.get(name.lower(), (name.lower(),))
            found = _resolved(path, inferred) or _resolved(path[1:], inferred)
            if found and (pa.types.is_nested(found[1]) or found[1] in numbers):
                passed[name] = found[0]
        optional = [name for name in self._only_in_star(results[0], columns) if table[name].null_count]
        if not passed and not optional:
            return
        for result, index in zip(results, at.to_pylist(), strict=True):
            nulls = [name for name in optional if result[name] is None]
            if passed or nulls:
                payload = rows.payloads[index]
                row = object_of(payload if payload.startswith(b"{") else rows[index].payload)
                _restore(result, row, passed, nulls)

    def _only_in_star(self, names: Iterable[str], columns: TopicColumns) -> list[str]:
        """Returns the result columns that are inferred fields of the stream, and that the step does not name."""
        of_tables = (name.lower() for one in self._step.tables for name in self._columns[one.topic].types)
        kept, inferred = {*self._named, *of_tables, (self._step.key or "").lower()}, columns.inferred
        return [name for name in names if name in inferred and name.lower() not in kept]


def _resolved(path: FieldPath, fields: Mapping[str, tuple[str, ValueType]]) -> tuple[list[str], ValueType] | None:
    """Returns the exact names and the type of the field at this path, or None if there is no such field."""
    if not path or path[0] not in fields:
        return None
    name, type = fields[path[0]]
    if len(path) == 1:
        return [name], type
    inner = _resolved(path[1:], {one.lower(): (one, of) for one, of in (fields_of(type) or {}).items()})
    return None if inner is None else ([name, *inner[0]], inner[1])


def _restore(result: Row, row: Row, passed: Mapping[str, Sequence[str]], nulls: Sequence[str]) -> None:
    for name, path in passed.items():
        sent: Any = row
        for part in path:
            sent = sent.get(part) if isinstance(sent, dict) else None
        # Compare the values first, because a result column of this name may also come from a table or from a UNION.
        if _is_same(result[name], sent):
            result[name] = sent
    for name in nulls:
        if name not in row:
            del result[name]


def _is_same(value: Any, sent: Any) -> bool:
    """Returns whether SQL reads a value of a message as this value."""
    if isinstance(value, dict) and isinstance(sent, dict):
        return sent.keys() <= value.keys() and all(_is_same(one, sent.get(name)) for name, one in value.items())
    if isinstance(value, list) and isinstance(sent, list):
        return len(value) == len(sent) and all(map(_is_same, value, sent))
    if isinstance(sent, LongNumber) and isinstance(value, float):
        return value == float(sent)
    return bool(value == sent) and isinstance(value, bool) == isinstance(sent, bool)


def _without_fractions(columns: TopicColumns) -> TopicColumns:
    narrowed = partial(with_scalars, change=lambda type: BIGINT if type == DOUBLE else type)
    narrow = {name: type_name(narrowed(type)) for name, type in columns.inferred.items()}
    return replace(columns, types={**columns.types, **narrow})


def _integer_converter(type: ValueType) -> Callable[[Any], Any]:
    """Returns a function that converts whole numbers to integers wherever this type has an integer."""
    if pa.types.is_struct(type):
        fields = {field.name: _integer_converter(field.type) for field in type}
        return lambda value: value and {name: fields[name](one) for name, one in value.items()}
    if pa.types.is_map(type):
        key, item = _integer_converter(type.key_type), _integer_converter(type.item_type)
        return lambda value: value and {key(name): item(one) for name, one in value.items()}
    if pa.types.is_list(type):
        item = _integer_converter(type.value_type)
        return lambda value: value and list(map(item, value))
    return _integer if type == BIGINT else lambda value: value


def _integer(value: Any) -> Any:
    return int(value) if value.__class__ is float and value.is_integer() and abs(value) <= 1 << 53 else value
