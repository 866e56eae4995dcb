"""Turns the results of one write into the changes to a table: rows with the table's names and types, and deletions.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa

from magnetar.pipelines.sinks import RowsRejected, SinkRejected, key_columns
from magnetar.pipelines.sinks.column_types import Column, matching_names, schema_of, storage_type, type_of
from magnetar.pipelines.sinks.values import UNFIT, converter, tagger

SHOWN_CHARACTERS_MAX = 60
"""Errors show at most this much of a value."""


class Changes(NamedTuple):
    """What a write does to a table. The deletions apply first.

    Attributes:
        key: The table's names for the key columns. Empty if rows are appended.
        rows: The rows to store. With a key, only the last row of each key, unless a deletion follows it.
        deleted: The key columns of the rows to delete.
    """

    key: list[str]
    rows: pa.Table
    deleted: pa.Table

    @property
    def keys(self) -> pa.Table:
        """The key columns of all rows that are replaced or deleted."""
        return pa.concat_tables([self.rows.select(self.key), self.deleted])


def changes_of(
    target: str,
    key: str | Sequence[str] | None,
    rows: pa.Table,
    deleted: Sequence[bool] | None,
    columns: Sequence[Column],
    *,
    complete: bool = False,
) -> Changes:
    """Converts results to the changes to a table.

    Args:
        target: The name of the sink, for errors.
        deleted: For each row, whether it is a deletion.
        columns: The table's columns, which must include one for each column of the rows.
        complete: Whether the rows get NULL in the columns that they lack. Otherwise those columns are left out.

    Raises:
        RowsRejected: A conversion would change a value, or a required value is missing.
        SinkRejected: The rows lack a key column.
    """
    names = matching_names(rows.column_names, [column.name for column in columns])
    fields = {names[field.name]: field for field in rows.schema}
    keys = _key_names(target, key_columns(key), fields)
    deleted = deleted or [False] * len(rows)
    assert keys or not any(deleted)
    kept = [index for index, is_deletion in enumerate(deleted) if not is_deletion]
    columns = [column for column in columns if complete or column.name in fields]
    arrays, reasons = {}, dict[int, str]()
    for column in columns:
        field = fields.get(column.name)
        values = pa.chunked_array([pa.nulls(len(rows))]) if field is None else rows.column(field.name)
        is_key = column.name in keys
        indices = range(len(rows)) if is_key else kept
        type = values.type if field is None else type_of(field)
        arrays[column.name], unfit = _fitted(_taken(values, indices), type, column, is_key=is_key)
        for index, problem in unfit.items():
            reasons.setdefault(indices[index], f"column {column.name} of {target} {problem}")
    if reasons:
        raise RowsRejected(reasons[min(reasons)], reasons)
    if not keys:
        return Changes([], pa.table(arrays, schema=schema_of(columns)), pa.table({}))
    key_table = pa.table({name: arrays[name] for name in keys}, schema_of([_named(columns, name) for name in keys]))
    arrays |= {name: _taken(arrays[name], kept) for name in keys}
    newest, deletions = _net_effect(key_values(key_table), deleted)
    return Changes(keys, _taken(pa.table(arrays, schema=schema_of(columns)), newest), _taken(key_table, deletions))


def key_values(keys: pa.Table) -> list[Hashable]:
    """Returns a hashable value for each row of a table of key columns."""
    columns = [
        list(map(repr, column.to_pylist())) if pa.types.is_nested(column.type) else column.to_pylist()
        for column in keys.columns
    ]
    return list(zip(*columns, strict=True))


def _named(columns: Sequence[Column], name: str) -> Column:
    return next(column for column in columns if column.name == name)


def _key_names(target: str, key: Sequence[str], fields: dict[str, pa.Field]) -> list[str]:
    names = matching_names(key, fields)
    for name in key:
        if name not in names:
            raise SinkRejected(f"the results have no column {name}, which is part of the key of {target}")
    return [names[name] for name in key]


def _taken(values: Any, indices: Sequence[int]) -> Any:
    """Returns the rows of a column or table at these ascending indices."""
    return values if len(indices) == len(values) else values.take(pa.array(indices, pa.int64()))


def _net_effect(keys: Sequence[Hashable], deleted: Sequence[bool]) -> tuple[list[int], list[int]]:
    """Returns the positions of the surviving rows among all rows, and of one deletion per key among all results."""
    rows: dict[Hashable, int] = {}
    deletions: dict[Hashable, int] = {}
    position = 0
    for index, key in enumerate(keys):
        if deleted[index]:
            rows.pop(key, None)
            deletions[key] = index
        else:
            rows[key] = position
            position += 1
    return sorted(rows.values()), sorted(deletions.values())


def _fitted(values: pa.ChunkedArray, type: pa.DataType, column: Column, *, is_key: bool) -> tuple[Any, dict[int, str]]:
    """Returns the converted values, and the problem with each value that does not fit, by its index."""
    nullable = column.nullable and not is_key
    is_float_key = is_key and pa.types.is_floating(column.type)
    is_plain = column.convert is None and (nullable or not values.null_count) and not is_float_key
    if is_plain and _casts_exactly(type, column.type):
        with suppress(pa.ArrowInvalid):
            return values.cast(column.type), {}
    tag, convert = tagger(type), converter(column.type, nullable=nullable, convert=column.convert)
    converted, unfit = [], {}
    for index, value in enumerate(_python_values(values)):
        try:
            found = convert(value if value is None or tag is None else tag(value))
            if is_float_key and found != found:  # NaN equals no stored key.
                raise ValueError
            converted.append(found + 0.0 if is_float_key else found)  # Adding 0.0 turns -0.0 into 0.0.
        except UNFIT:
            unfit[index] = _problem(column, value)
    return (None if unfit else pa.array(converted, storage_type(column.type)).cast(column.type)), unfit


def _casts_exactly(type: pa.DataType, wanted: pa.DataType) -> bool:
    """Returns whether Arrow's own cast, which is much faster, either keeps every value or fails."""
    if type == wanted or (type in (pa.string(), pa.json_()) and wanted in (pa.string(), pa.large_string())):
        return True
    return any(kind(type) and kind(wanted) for kind in (pa.types.is_integer, pa.types.is_timestamp))


class _Unreadable:
    """Stands for a value that Python cannot represent, such as a date after the year 9999. No converter accepts it."""

    def __repr__(self) -> str:
        return "a time outside the years 1 to 9999, or with nanoseconds"


def _python_values(values: pa.ChunkedArray) -> list[Any]:
    with suppress(ValueError, OverflowError):
        return list(values.to_pylist())
    found = []
    for value in values:
        try:
            found.append(value.as_py())
        except (ValueError, OverflowError):
            found.append(_Unreadable())
    return found


def _problem(column: Column, value: object) -> str:
    if value is None:
        return "requires a value, and the result has none"
    text = repr(value)
    shown = text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."
    return f"has type {column.declared or column.type}, and this value does not fit: {shown}"
