"""Converts the output of a query to results, as if a function had returned its rows.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, time, timedelta
from functools import lru_cache
from typing import Any, TypeAlias

import duckdb
import pyarrow as pa
from duckdb.sqltypes import DuckDBPyType

from magnetar.client._tooling.schemas import with_nanoseconds
from magnetar.pipelines._model.functions import StepResult, step_result
from magnetar.pipelines._model.json_values import check_distinct, from_json, key_text, to_json
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import (
    BIGINT,
    DOUBLE,
    JSON,
    NULL,
    TIMESTAMP,
    VARCHAR,
    ValueType,
    arrow_type,
    struct_of,
)
from magnetar.pipelines._state.result_columns import ResultColumns

_Convert: TypeAlias = Callable[[Any], Any]

_UNSUPPORTED = ("bit", "bignum", "geometry", "time with time zone", "variant")
"""DuckDB exports these types in an internal form, or without a part of their value."""

_NESTED = ("list", "array", "map", "struct", "tuple", "union")


def rows_of(table: pa.Table, types: Mapping[str, str]) -> list[dict[str, Any]]:
    """Returns the output of a query as Python values. Raises ValueError for a value that Python cannot hold.

    Args:
        types: The DuckDB column types, needed because Arrow represents JSON as text.
    """
    names = table.column_names
    values = [_column(name, table.column(name), types[name]) for name in names]
    return [dict(zip(names, row, strict=True)) for row in zip(*values, strict=True)]


def results_of(
    step: SqlStep, rows: Sequence[Mapping[str, Any]], times_us: Sequence[int | None], columns: ResultColumns
) -> list[StepResult]:
    """Returns a result for each row. Raises TypeError or ValueError for a value that a result cannot hold.

    Args:
        times_us: The event time of each result.
        columns: The columns of the table that receives the results.
    """
    rows = columns.with_floats(step.target, rows)
    keys = [key_text(row[step.key]) for row in rows] if step.key else [None] * len(rows)
    found = [step_result(to_json(row), key, at) for row, key, at in zip(rows, keys, times_us, strict=True)]
    if rows:
        columns.check(step.target, rows, defers=bool(step.every_us))
    return found


def target_type(name: str) -> ValueType:
    """Returns the type of the sink column for values of this DuckDB type. Raises KeyError if results cannot have it."""
    return NULL if name == '"NULL"' else _target_type(duckdb.type(name))


def _target_type(type: DuckDBPyType) -> ValueType:
    if type.id in _UNSUPPORTED:
        raise KeyError(type.id)
    parts = {name: _target_type(one) for name, one in _children(type)}
    match type.id:
        case "list" | "array":
            return pa.list_(*parts.values())
        case "struct":
            return struct_of(parts) if parts else JSON
        case "map":
            key, item = parts.values()
            return JSON if str(_children(type)[1][1]) == '"NULL"' or key == JSON else pa.map_(key, item)
        case "null" | "tuple" | "union":
            return JSON
        case "float":
            return DOUBLE
        case "timestamp_s" | "timestamp_ms" | "timestamp_ns":
            return TIMESTAMP
        case "interval" | "enum" | "time_ns":
            return VARCHAR
    return BIGINT if type.id != "ubigint" and type.id.endswith(("int", "integer")) else arrow_type(str(type))


def _children(type: DuckDBPyType) -> list[tuple[str, DuckDBPyType]]:
    parts: Any = type.children if type.id in _NESTED else []
    return [(name, one) for name, one in parts if isinstance(one, DuckDBPyType)]


def _column(name: str, column: pa.ChunkedArray, type: str) -> list[Any]:
    try:
        exact = _with_integer_times(column.type) if "TIME" in type else column.type
        values: list[Any] = (column if exact == column.type else column.cast(exact)).to_pylist()
        convert = _column_converter(type)
        return values if convert is None else list(map(convert, values))
    except (ArithmeticError, TypeError, ValueError) as error:
        raise ValueError(f"column {name} has a value that a result cannot hold; cast it to VARCHAR ({error})") from None


def _with_integer_times(type: ValueType) -> ValueType:
    """Replaces times of day and nanosecond timestamps by integers.

    Arrow would convert 24:00:00 to 00:00:00, and would cut off nanoseconds unless pandas is installed.
    """
    if pa.types.is_struct(type):
        return pa.struct([field.with_type(_with_integer_times(field.type)) for field in type])
    if pa.types.is_map(type):
        return pa.map_(_with_integer_times(type.key_type), _with_integer_times(type.item_type))
    if pa.types.is_list(type) or pa.types.is_fixed_size_list(type):
        return pa.list_(_with_integer_times(type.value_type))
    return BIGINT if type == pa.timestamp("ns") or pa.types.is_time64(type) else type


def _timestamp(nanoseconds: int) -> datetime:
    return with_nanoseconds(datetime(1970, 1, 1) + timedelta(microseconds=nanoseconds // 1000), nanoseconds % 1000)


def _time_of_day(microseconds: int) -> time:
    since_midnight = timedelta(microseconds=microseconds)
    if since_midnight.days:
        raise ValueError("a time of day must be before 24:00:00")
    return (datetime.min + since_midnight).time()


def _nanosecond_time(nanoseconds: int) -> str:
    found = _timestamp(nanoseconds)
    return found.isoformat().partition("T")[2] if found.day == 1 else "24:00:00"


@lru_cache(4096)
def _column_converter(name: str) -> _Convert | None:
    return _converter(duckdb.type(name))


def _converter(type: DuckDBPyType) -> _Convert | None:
    """Returns the function that completes Arrow's conversion to Python, or None if there is nothing to do."""
    convert = _value_converter(type)
    return None if convert is None else lambda value: None if value is None else convert(value)


def _value_converter(type: DuckDBPyType) -> _Convert | None:
    if str(type) == "JSON":
        return from_json
    if type.id == "hugeint":
        return int
    if type.id == "uhugeint":  # DuckDB exports the 128 bits as a signed number.
        return lambda value: int(value) % (1 << 128)
    if type.id == "time":
        return _time_of_day
    if type.id == "timestamp_ns":
        return _timestamp
    if type.id == "time_ns":
        return _nanosecond_time
    if type.id == "interval":
        return lambda value: _duration(*value)
    found = [_converter(one) for _, one in _children(type)]
    parts = [one or _unchanged for one in found]
    if type.id == "map" and str(_children(type)[0][1]) == "JSON":
        return lambda pairs: _with_json_keys([(parts[0](key), parts[1](value)) for key, value in pairs])
    if type.id == "map":
        return lambda pairs: {parts[0](key): parts[1](value) for key, value in pairs}
    if not any(found) or type.id == "union":
        return None
    if type.id in ("list", "array"):
        return lambda items: list(map(parts[0], items))
    return lambda fields: {name: one(value) for one, (name, value) in zip(parts, fields.items(), strict=True)}


def _with_json_keys(pairs: Sequence[tuple[Any, Any]]) -> dict[Any, Any]:
    check_distinct(key for key, _ in pairs)
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("a map has keys that count as equal, such as 1 and true")
    return found


def _unchanged(value: Any) -> Any:
    return value


def _duration(months: int, days: int, nanoseconds: int) -> str:
    """Formats an interval in the form that databases parse, such as `1 days 00:00:30`."""
    seconds, fraction = divmod(abs(nanoseconds) // 1000, 1_000_000)
    parts = [f"{months} months"] if months else []
    parts += [f"{days} days"] if days else []
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    parts.append(("-" if nanoseconds < 0 else "") + clock + (f".{fraction:06}" if fraction else ""))
    return " ".join(parts)
