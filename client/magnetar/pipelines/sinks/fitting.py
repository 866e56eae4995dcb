"""Turns the results of one write into the changes to a table: rows with the table's names and types, and deletions.

Pure: this module does no I/O.
"""

import json
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa

from magnetar.pipelines.sinks import DOCUMENT, MISSING, MIXED, RowsRejected, SinkRejected, key_columns
from magnetar.pipelines.sinks.column_types import Column, matching_names, schema_of, storage_type, type_of
from magnetar.pipelines.sinks.ordering import History, Order
from magnetar.pipelines.sinks.values import TIME_TEXT, UNFIT, JsonText, as_documents, converter, tagger

SHOWN_CHARACTERS_MAX = 60
"""Errors show at most this much of a value."""

GENERATED = "is a generated column, so remove it from the results"


class Changes(NamedTuple):
    """The net effect of a write on a table. The deletions apply first.

    Attributes:
        key: The table's names for the key columns. Empty if rows are appended.
        rows: The rows to store. With a key, only the last row of each key, unless a deletion follows it.
        deleted: The key columns of the rows to delete.
        missing: For each column whose default some of the rows need, which rows these are. Their values are NULL.
        history: With a key, the changes that have this effect.
    """

    key: list[str]
    rows: pa.Table
    deleted: pa.Table
    missing: Mapping[str, pa.Array] = {}
    history: History | None = None

    @property
    def keys(self) -> pa.Table:
        """The key columns of all rows that are replaced or deleted."""
        return pa.concat_tables([self.rows.select(self.key), self.deleted])

    def in_steps(self, order: Order) -> Iterator[Changes]:
        """Yields the changes in their order. Each step has either rows or deletions."""
        count = len(self.rows)
        history = self.history or History(self.rows, self.deleted, self.missing, range(count), [False] * count)
        for deletes, start, end in history.steps(order):
            rows, deleted = (slice(0), slice(start, end)) if deletes else (slice(start, end), slice(0))
            missing = {name: flags[rows] for name, flags in history.missing.items()}
            yield Changes(self.key, history.rows[rows], history.deleted[deleted], missing)


def changes_of(
    target: str,
    key: str | Sequence[str] | None,
    rows: pa.Table,
    deleted: Sequence[bool] | None,
    columns: Sequence[Column],
    *,
    complete: bool = False,
    replaced: Collection[str] = (),
    rank_keys: Callable[[pa.Table], Sequence[Hashable]] | None = None,
) -> Changes:
    """Converts results to the changes to a table.

    Args:
        target: The name of the sink, for errors.
        deleted: For each row, whether it is a deletion.
        columns: The table's columns, which must include one for each column of the rows.
        complete: Whether the rows get NULL in the columns that they lack. Otherwise those columns are left out.
        replaced: The columns that are completed in this way even without `complete`.
        rank_keys: Gives equal ranks to the keys that the database treats as equal. It is called only if a key column
            has several spellings for a value.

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
    columns = [column for column in columns if complete or column.name in fields or column.name in replaced]
    arrays, missing, reasons = {}, {}, dict[int, str]()
    for column in columns:
        field = fields.get(column.name)
        values = pa.chunked_array([pa.nulls(len(rows))]) if field is None else rows.column(field.name)
        is_key = column.name in keys
        indices = range(len(rows)) if is_key else kept
        values, source = _taken(values, indices), field or pa.field(column.name, values.type)
        lacking = [] if is_key or column.default is None else _lacking(field, len(rows), kept)
        if column.is_generated and not is_key:
            unfit = {index: GENERATED for index, has_value in enumerate(values.is_valid().to_pylist()) if has_value}
        elif any(lacking):
            missing[column.name] = pa.array(lacking, pa.bool_())
            arrays[column.name], unfit = _fitted_with_gaps(values, source, column, lacking)
        else:
            arrays[column.name], unfit = _fitted(values, source, column, is_key=is_key)
        for index, problem in unfit.items():
            reasons.setdefault(indices[index], f"column {column.name} of {target} {problem}")
    if reasons:
        raise RowsRejected(reasons[min(reasons)], reasons)
    columns = [column for column in columns if column.name in arrays]
    if not keys:
        return Changes([], pa.table(arrays, schema=schema_of(columns)), pa.table({}), missing)
    key_table = pa.table({name: arrays[name] for name in keys}, schema_of([_named(columns, name) for name in keys]))
    arrays |= {name: _taken(arrays[name], kept) for name in keys}
    identify = rank_keys if rank_keys and any(_named(columns, name).has_spellings for name in keys) else key_values
    gone = key_table.filter(pa.array(deleted, pa.bool_())) if len(kept) < len(rows) else key_table[:0]
    history = History(pa.table(arrays, schema=schema_of(columns)), gone, missing, identify(key_table), deleted)
    newest, deletions = _net_effect(history.identities, deleted)
    missing = {name: _taken(flags, newest) for name, flags in missing.items()}
    return Changes(keys, _taken(history.rows, newest), _taken(key_table, deletions), missing, history)


def misfit(column: Column, value: object) -> str | None:
    """Returns why a Python value does not fit a column, or None if it fits."""
    try:
        converter(column.type, convert=column.convert)(value)
    except UNFIT:
        return problem_with(column, value)
    return None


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
    """Works out which rows and deletions of a write take effect, given that later results override earlier ones.

    Returns the positions of the surviving rows, counted among the rows only, and the position of the last deletion of
    each key, counted among all results.
    """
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


def _lacking(field: pa.Field | None, count: int, indices: Sequence[int]) -> list[bool]:
    """Returns whether each result at these indices lacks a field. The list may be empty if none of them does."""
    flags = b"\1" * count if field is None else (field.metadata or {}).get(MISSING, b"")
    return [bool(flags[index]) for index in indices] if len(flags) == count else []


def _fitted_with_gaps(
    values: pa.ChunkedArray, field: pa.Field, column: Column, lacking: Sequence[bool]
) -> tuple[Any, dict[int, str]]:
    """Like `_fitted`, but allows NULL for the results that lack the field, even if the column requires a value."""
    array, unfit = _fitted(values, field, column._replace(nullable=True), is_key=False)
    if not column.nullable:
        nulls = enumerate(values.is_null().to_pylist())
        unfit |= {index: problem_with(column, None) for index, is_null in nulls if is_null and not lacking[index]}
    return array, unfit


def _mixed_value(text: str) -> Any:
    return json.loads(text) if text.startswith('"') else JsonText(text)


def _fitted(values: pa.ChunkedArray, field: pa.Field, column: Column, *, is_key: bool) -> tuple[Any, dict[int, str]]:
    """Returns the converted values, and the problem with each value that does not fit, by its index."""
    type, is_mixed = type_of(field), MIXED in (field.metadata or {})
    nullable = column.nullable and not is_key
    is_float_key = is_key and pa.types.is_floating(column.type)
    is_plain = column.convert is None and (nullable or not values.null_count) and not is_float_key
    if is_plain and not is_mixed and _casts_exactly(type, column.type):
        with suppress(pa.ArrowInvalid):
            return values.cast(column.type), {}
    tag = _mixed_value if is_mixed else tagger(type)
    if DOCUMENT in (field.metadata or {}) and (column.declared or "").lower().removesuffix("[]") in ("json", "jsonb"):
        tag = partial(as_documents, tag)
    convert = converter(column.type, nullable=nullable, convert=column.convert)
    converted, unfit = [], {}
    for index, value in enumerate(_python_values(values)):
        try:
            found = convert(value if value is None or tag is None else tag(value))
            if is_float_key and found != found:  # NaN cannot be a key, because it would never match a stored key.
                raise ValueError
            converted.append(found + 0.0 if is_float_key else found)  # Adding 0.0 turns -0.0 into 0.0.
        except UNFIT:
            unfit[index] = problem_with(column, value)
    return (None if unfit else pa.array(converted, storage_type(column.type)).cast(column.type)), unfit


def _casts_exactly(type: pa.DataType, wanted: pa.DataType) -> bool:
    """Returns whether Arrow's own cast, which is much faster, either keeps every value or fails."""
    if _has_time_text(wanted):
        return False
    if type == wanted or (type in (pa.string(), pa.json_()) and wanted in (pa.string(), pa.large_string())):
        return True
    return any(kind(type) and kind(wanted) for kind in (pa.types.is_integer, pa.types.is_timestamp))


def _has_time_text(type: pa.DataType) -> bool:
    fields = map(type.field, range(type.num_fields))
    return any(field.metadata == TIME_TEXT or _has_time_text(field.type) for field in fields)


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
        except ValueError, OverflowError:
            found.append(_Unreadable())
    return found


def problem_with(column: Column, value: object) -> str:
    """Describes why a column rejects a value. The text follows the name of the column in an error."""
    if value is None:
        return "requires a value, and the result has none"
    text = repr(value)
    shown = text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."
    is_rounded = column.type == pa.float32() and isinstance(value, float)
    remedy = " (use a 64-bit column, or round the value to 32 bits)" if is_rounded else ""
    return f"has type {column.declared or column.type}, and this value does not fit: {shown}{remedy}"
