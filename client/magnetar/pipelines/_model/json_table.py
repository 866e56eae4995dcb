"""Parses many JSON payloads into columns in bulk, which is several times as fast as parsing them one by one.

This fast path works only if all payloads fit the columns. Any doubtful case is left to `columns.py`, which checks each
value and decides which rows are dead letters and why. Both paths give the same results.

Pure: this module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json
from duckdb.sqltypes import DuckDBPyType

from magnetar.pipelines._model.event_time import FIRST_US, LAST_US, MICROSECONDS_MAX, MILLISECONDS_MAX, SECONDS_MAX

LONG_BYTES = 2000
"""A shorter payload cannot contain a number or a nesting depth that Python's parser rejects."""

_NESTED, _LONG_NUMBER = 500, "[0-9]{1000}"

_EXACT = float(1 << 53)
"""A DOUBLE cannot tell larger integers apart."""

_CONSTANT = re.compile(rb"[:,\[]\s*-?(?:NaN|Inf)")
"""These constants are not JSON, but Arrow's parser accepts them."""

_MINUS_ZERO = re.compile(rb"-0\s*[,}\]]")
"""In a column of type DOUBLE, this integer is 0.0 for Python and DuckDB, and -0.0 for Arrow's parser."""

_MINUS_ZERO_BITS = -(1 << 63)
"""The bits of -0.0 read as a signed integer, which is the lowest 64-bit integer."""

_UNITS = ((SECONDS_MAX, 1e6), (MILLISECONDS_MAX, 1e3), (MICROSECONDS_MAX, 1.0))
"""Pairs of a limit, and the microseconds per unit for times below that limit."""

_TEXT_TIME, _TIME = pa.string(), pa.timestamp("us")
_PLAIN: Mapping[str, pa.DataType] = {
    "bigint": pa.int64(),
    "double": pa.float64(),
    "varchar": pa.string(),
    "boolean": pa.bool_(),
    "null": pa.null(),
}


def schema_of(types: Mapping[str, str]) -> pa.Schema | None:
    """Returns the Arrow schema for parsing columns of these DuckDB types, or None if bulk parsing is impossible."""
    found = {name: _parsed_type(type) for name, type in types.items()}
    return None if None in found.values() else pa.schema(found.items())


def columns_of(schema: pa.Schema, types: Mapping[str, str], payloads: Sequence[bytes]) -> dict[str, pa.Array] | None:
    """Parses the payloads into columns. Returns None if any payload might not fit."""
    if not payloads or not _are_objects(pa.array(payloads, pa.binary())):
        return None
    lines = b"\n".join(payloads)
    if (b"NaN" in lines or b"Inf" in lines) and _CONSTANT.search(lines):
        return None
    table = _parsed(lines, schema)
    if table is None and "TIMESTAMP" in types.values():  # Times may be numbers.
        numbers = [pa.field(one.name, pa.float64()) if types[one.name] == "TIMESTAMP" else one for one in schema]
        table = _parsed(lines, pa.schema(numbers))
    if table is None or len(table) != len(payloads):
        return None
    if any(_has_minus_zero(column.chunk(0)) for column in table.columns) and _MINUS_ZERO.search(lines):
        return None
    found = {name: _converted(type, table.column(name).chunk(0)) for name, type in types.items()}
    return None if any(column is None for column in found.values()) else found


@lru_cache(1000)
def _parsed_type(type: str) -> pa.DataType | None:
    if type == "JSON":  # Rows with a value in this column take the slow path.
        return pa.null()
    return _TEXT_TIME if type == "TIMESTAMP" else _nested_type(duckdb.type(type))


def _nested_type(type: DuckDBPyType) -> pa.DataType | None:
    parts: Any = type.children if type.id in ("list", "struct") else []
    inner = [(name, _nested_type(one)) for name, one in parts]
    if str(type) == "JSON" or any(one is None for _, one in inner):
        return None
    match type.id:
        case "list":
            return pa.list_(inner[0][1])
        case "struct":
            return pa.struct(inner)
    return _PLAIN.get(type.id)


def _are_objects(payloads: pa.Array) -> bool:
    """Returns whether every payload is UTF-8 and looks like an object without surrounding whitespace.

    A line that ends with `}` and is followed by a line that starts with `{` is complete. If the parser finds as many
    objects as lines, each line therefore holds exactly one object.
    """
    try:
        text = payloads.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    if not pc.all(pc.and_(pc.starts_with(text, "{"), pc.ends_with(text, "}"))).as_py():
        return False
    if pc.max(pc.binary_length(text)).as_py() < LONG_BYTES:
        return True
    opened = pc.add(pc.count_substring(text, "["), pc.count_substring(text, "{"))
    is_deep = pc.max(opened).as_py() >= _NESTED
    return not is_deep and not pc.any(pc.match_substring_regex(text, _LONG_NUMBER)).as_py()


def _parsed(lines: bytes, schema: pa.Schema) -> pa.Table | None:
    reading = pyarrow.json.ReadOptions(use_threads=False, block_size=len(lines) + 1)
    parsing = pyarrow.json.ParseOptions(schema, newlines_in_values=False, unexpected_field_behavior="ignore")
    try:
        return pyarrow.json.read_json(pa.BufferReader(lines), reading, parsing)
    except (pa.ArrowException, UnicodeError):
        return None


def _converted(type: str, values: pa.Array) -> pa.Array | None:
    """Converts a parsed column to its type. Returns None if Python might read one of the values differently."""
    match type:
        case "TIMESTAMP":
            return _times_of_text(values) if values.type == _TEXT_TIME else _times_of_numbers(values)
        case "JSON":
            return pa.ExtensionArray.from_storage(pa.json_(), values.cast(pa.string()))
    return values if _is_exact(values) else None


def _is_exact(values: pa.Array) -> bool:
    if pa.types.is_struct(values.type):
        return all(map(_is_exact, values.flatten()))
    if pa.types.is_list(values.type):
        return _is_exact(values.flatten())
    if not pa.types.is_floating(values.type):
        return True
    largest = pc.max(pc.abs(values)).as_py()
    return largest is None or largest < _EXACT


def _has_minus_zero(values: pa.Array) -> bool:
    if pa.types.is_struct(values.type):
        return any(map(_has_minus_zero, values.flatten()))
    if pa.types.is_list(values.type):
        return _has_minus_zero(values.flatten())
    return pa.types.is_floating(values.type) and bool(pc.min(values.view(pa.int64())).as_py() == _MINUS_ZERO_BITS)


def _times_of_text(values: pa.Array) -> pa.Array | None:
    for type in (_TIME, pa.timestamp("us", "UTC")):
        try:
            values[:1].cast(type)  # Fail early: Arrow scans all values even after one that it cannot cast.
            times = values.cast(type).cast(_TIME)
        except pa.ArrowInvalid:
            continue  # Some or all values have a time zone, or a value is not a time.
        found = pc.min_max(times.cast(pa.int64())).as_py()
        return times if found["min"] is None or FIRST_US <= found["min"] <= found["max"] <= LAST_US else None
    return None


def _times_of_numbers(values: pa.Array) -> pa.Array | None:
    sizes = pc.min_max(pc.abs(values)).as_py()
    if sizes["max"] is None:
        return values.cast(pa.int64()).cast(_TIME)
    unit = next((unit for limit, unit in _UNITS if sizes["max"] < limit), 0.0)
    if not unit or unit != next(unit for limit, unit in _UNITS if sizes["min"] < limit):
        return None
    if sizes["max"] * unit >= _EXACT:
        return None
    return pc.round(pc.multiply(values, unit), round_mode="half_to_even").cast(pa.int64()).cast(_TIME)
