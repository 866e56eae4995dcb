"""Converts the output of a query to results, as if a function had returned its rows.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any

import pyarrow as pa

from magnetar.pipelines._model.functions import StepResult, key_text, step_result, to_json
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._state.result_columns import ResultColumns

_CONVERTED = ("DECIMAL", "HUGEINT", "DATE", "TIME", "INTERVAL", "STRUCT", "[", "MAP", "UNION")
"""Substrings of the column types whose values may need conversion to JSON."""


def results_of(
    step: SqlStep, table: pa.Table, types: Mapping[str, str], times_us: Sequence[int | None], columns: ResultColumns
) -> list[StepResult]:
    """Returns a result for each row. Raises TypeError or ValueError for a value that a result cannot hold.

    Args:
        types: The DuckDB column types, needed because Arrow represents JSON as text.
        times_us: The event time of each result.
        columns: The columns of the table that receives the results.
    """
    names = table.column_names
    values = [_column(table.column(name), types[name]) for name in names]
    rows = [dict(zip(names, row, strict=True)) for row in zip(*values, strict=True)]
    columns.check(step.target, rows)
    keys = [key_text(row[step.key]) for row in rows] if step.key else [None] * len(rows)
    return [step_result(to_json(row), key, time) for row, key, time in zip(rows, keys, times_us, strict=True)]


def target_type(type: str) -> str:
    """Returns the type of the sink column that stores values of this DuckDB type."""
    match type:
        case "BOOLEAN" | "DOUBLE" | "JSON" | "TIMESTAMP":
            return type
        case "TIMESTAMP WITH TIME ZONE":
            return "TIMESTAMP"
    if type.startswith(("STRUCT", "MAP", "UNION")) or type.endswith("]"):
        return "JSON"
    if type.startswith(("DECIMAL", "FLOAT")):
        return "DOUBLE"
    return "BIGINT" if type.endswith(("INT", "INTEGER")) else "VARCHAR"


def _column(column: pa.ChunkedArray, type: str) -> list[Any]:
    values: list[Any] = column.to_pylist()
    if type == "JSON":
        return [None if value is None else json.loads(value) for value in values]
    if type.startswith("MAP("):
        values = [None if value is None else dict(value) for value in values]
    return list(map(_plain, values)) if any(word in type for word in _CONVERTED) else values


def _plain(value: Any) -> Any:
    match value:
        case Decimal():  # DuckDB also returns a sum of integers as a Decimal.
            return int(value) if value == value.to_integral_value() else _exact(value)
        case datetime():
            return value
        case date() | time():
            return value.isoformat()
        case pa.MonthDayNano():
            return _duration(*value)
        case list():
            return list(map(_plain, value))
        case dict():
            return {name: _plain(one) for name, one in value.items()}
    return value


def _exact(value: Decimal) -> float:
    """Converts a decimal to a float. Raises ValueError if it would be rounded."""
    if Decimal(repr(float(value))) != value:
        raise ValueError(f"{value} has more digits than a DOUBLE: cast it, ::VARCHAR keeps them and ::DOUBLE rounds")
    return float(value)


def _duration(months: int, days: int, nanoseconds: int) -> str:
    """Formats an interval in the form that databases parse, such as `1 days 00:00:30`."""
    seconds, fraction = divmod(abs(nanoseconds) // 1000, 1_000_000)
    parts = [f"{months} months"] if months else []
    parts += [f"{days} days"] if days else []
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    parts.append(("-" if nanoseconds < 0 else "") + clock + (f".{fraction:06}" if fraction else ""))
    return " ".join(parts)
