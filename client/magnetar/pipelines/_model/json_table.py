"""Parses many JSON payloads into columns in bulk, which is several times as fast as parsing them one by one.

This fast path works only if all payloads fit the columns. Any doubtful case is left to `columns.py`, which checks each
value and decides which rows are dead letters and why. Both paths give the same results.

Pure: this module does no I/O.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from magnetar.pipelines._model.converters import unit_of
from magnetar.pipelines._model.event_time import FIRST_US, LAST_US
from magnetar.pipelines._model.value_types import (
    DOUBLE,
    FINE_DECIMAL,
    JSON,
    NULL,
    TIMESTAMP,
    TIMESTAMPTZ,
    VARCHAR,
    ValueType,
    arrow_type,
    is_plain,
)

LONG_BYTES = 2000
"""The payload size below which no number can be too long, and no nesting too deep, for Python's parser."""

_NESTED, _LONG_NUMBER = 500, "[0-9]{1000}"

_EXACT = float(1 << 53)
"""The largest integer up to which a DOUBLE represents every integer exactly."""

_CONSTANT = re.compile(rb"[:,\[]\s*-?(?:NaN|Inf)")
"""Matches NaN and infinity, for which Arrow's parser accepts more spellings than Python's parser."""

_TINY = re.compile(rb"[eE]-0*[1-9][0-9]{2}")
"""Matches an exponent of -100 or less. Arrow's parser silently reads a number that is too small for a DOUBLE as 0."""

_LONG_FRACTION = r":\s*-?([0-9.]{17}|[0-9.]+[eE])"
"""Matches the numbers that a DOUBLE may not print with the same digits. Decimal columns are parsed as DOUBLE first."""

_MINUS_ZERO = re.compile(rb"-0\s*[,}\]]")
"""Matches the integer -0. In a DOUBLE column, Python and DuckDB read it as 0.0, but Arrow's parser as -0.0."""

_MINUS_ZERO_BITS = -(1 << 63)
"""The bits of -0.0 read as a signed integer, which is the lowest 64-bit integer."""

_TIMES = {"TIMESTAMP": TIMESTAMP, "TIMESTAMP WITH TIME ZONE": TIMESTAMPTZ}


def columns_of(
    types: Mapping[str, str], payloads: Sequence[bytes], units: Mapping[str, int], hidden: Collection[str] = ()
) -> dict[str, pa.Array] | None:
    """Parses the payloads into columns of these DuckDB types. Returns None if any payload might not fit.

    Args:
        units: The microseconds per unit of the Unix times in each timestamp column.
        hidden: The other fields that payloads may have.
    """
    parsed = {name: _parsed_type(type) for name, type in types.items()}
    if any(type is None for type in parsed.values()):
        return None
    if not payloads or not _are_objects(texts := pa.array(payloads, pa.binary())):
        return None
    if "DECIMAL" in "".join(types.values()) and pc.any(pc.match_substring_regex(texts, _LONG_FRACTION)).as_py():
        return None
    lines = b"\n".join(payloads)
    if (b"NaN" in lines or b"Inf" in lines) and _CONSTANT.search(lines):
        return None
    numbers = {name: DOUBLE for name in units if types.get(name) in _TIMES}
    table = _parsed(lines, pa.schema(list((parsed | numbers).items())), hidden)
    if table is None or len(table) != len(payloads):
        return None
    columns = {name: table.column(name).chunk(0) for name in types}
    if any(_has_minus_zero(column) for column in columns.values()) and _MINUS_ZERO.search(lines):
        return None
    if any("DOUBLE" in type for type in types.values()) and (b"e-" in lines or b"E-" in lines) and _TINY.search(lines):
        return None
    found = {name: _converted(type, columns[name], units.get(name, 0)) for name, type in types.items()}
    return None if any(column is None for column in found.values()) else found


@lru_cache(4096)
def _parsed_type(name: str) -> ValueType | None:
    """Returns the type with which Arrow parses a column, or None if Arrow cannot parse the column exactly."""
    if name == "JSON":  # Rows with a value in this column take the slow path.
        return NULL
    if name in _TIMES:
        return VARCHAR
    if pa.types.is_decimal(type := arrow_type(name)):
        return DOUBLE if type.scale <= FINE_DECIMAL.scale else None  # With more places, Arrow's cast may overflow.
    return type if is_plain(type) and not re.search(r"\bJSON(?=[,)\[])|\bMAP\(", name) else None


def _are_objects(payloads: pa.Array) -> bool:
    """Returns whether every payload is UTF-8 and looks like an object without surrounding whitespace.

    The payloads are later parsed as the lines of one text, and each line must yield exactly one row. This check ensures
    that every line starts with `{` and ends with `}`. No object can then span two lines, because `}` followed by `{` is
    not valid inside a JSON value. If the parser finds as many objects as lines, each line therefore holds exactly one
    object.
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


def _parsed(lines: bytes, schema: pa.Schema, hidden: Collection[str]) -> pa.Table | None:
    """Parses the lines. Returns None if they have a field, at any depth, that is neither in the schema nor hidden."""
    reading = pyarrow.json.ReadOptions(use_threads=False, block_size=len(lines) + 1)
    others = "infer" if hidden else "error"
    parsing = pyarrow.json.ParseOptions(schema, newlines_in_values=False, unexpected_field_behavior=others)
    try:
        table = pyarrow.json.read_json(pa.BufferReader(lines), reading, parsing)
        table = table.drop_columns([name for name in table.column_names if name in hidden])
    except pa.ArrowException, UnicodeError:
        return None
    return table if table.schema == schema else None


def _converted(type: str, values: pa.Array, unit_us: int) -> pa.Array | None:
    """Converts a parsed column to its type. Returns None if Python might read one of the values differently."""
    if type in _TIMES:
        times = _times_of_text(values) if values.type == VARCHAR else _times_of_numbers(values, unit_us)
        return None if times is None else times.cast(_TIMES[type])
    if type == "JSON":
        return pa.ExtensionArray.from_storage(JSON, values.cast(VARCHAR))
    with suppress(pa.ArrowInvalid):  # A number has more digits than its decimal column.
        if _is_exact(values):
            return values.cast(VARCHAR).cast(arrow_type(type)) if type.startswith("DECIMAL") else values
    return None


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
    for type in (TIMESTAMP, TIMESTAMPTZ):
        try:
            values[:1].cast(type)  # Fail early: Arrow scans all values even after one that it cannot cast.
            times = values.cast(type).cast(TIMESTAMP)
        except pa.ArrowInvalid:
            continue  # Some or all values have a time zone, or a value is not a time.
        found = pc.min_max(times.cast(pa.int64())).as_py()
        return times if found["min"] is None or FIRST_US <= found["min"] <= found["max"] <= LAST_US else None
    return None


def _times_of_numbers(values: pa.Array, unit_us: int) -> pa.Array | None:
    sizes = pc.min_max(pc.abs(values)).as_py()
    if sizes["max"] is None:
        return values.cast(pa.int64()).cast(TIMESTAMP)
    if not unit_of(sizes["min"]) == unit_of(sizes["max"]) == unit_us or sizes["max"] * unit_us >= _EXACT:
        return None
    return pc.round(pc.multiply(values, float(unit_us)), round_mode="half_to_even").cast(pa.int64()).cast(TIMESTAMP)
