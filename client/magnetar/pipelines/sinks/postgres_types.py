"""Maps between the types of PostgreSQL's columns and Arrow's types.

PostgreSQL silently rounds numbers and times to the precision of their column, and truncates trailing spaces. The
converters of this module reject such values instead.

Pure: this module does no I/O.
"""

import json
import re
from functools import partial
from typing import Any
from uuid import UUID

import pyarrow as pa

from magnetar.pipelines.sinks import values
from magnetar.pipelines.sinks.column_types import DECIMAL_DIGITS_MAX, INTERVAL, TIME, TIMESTAMP, TIMESTAMP_UTC, Column
from magnetar.pipelines.sinks.values import Converter

SUBSTITUTES = {"uint64": pa.decimal128(20, 0)}

_TYPES: dict[str, pa.DataType] = {
    "boolean": pa.bool_(),
    "smallint": pa.int16(),
    "integer": pa.int32(),
    "bigint": pa.int64(),
    "real": pa.float32(),
    "double precision": pa.float64(),
    "uuid": pa.uuid(),
    "date": pa.date32(),
    "time without time zone": TIME,
    "timestamp without time zone": TIMESTAMP,
    "timestamp with time zone": TIMESTAMP_UTC,
}
_NAMES = {str(type): name for name, type in _TYPES.items()}
_NAMES |= {"string": "text", "binary": "bytea", str(INTERVAL): "interval"}

_MODIFIERS = re.compile(r"\((\d+)(?:,(-?\d+))?\)")
_TIME_FROM_TEXT = re.compile(r"time with time zone|ts(tz)?(multi)?range")
_MIXED_SIGNS = re.compile(r"(-[0-9]+ (?:month|day)s? (?:[0-9]+ days? )?)([0-9]+:[0-9:.]+)")
_ROUNDS = re.compile(r"(interval|time|timestamp|numeric)[ (].*")
_CHECKED = ("text", "text[]", "character", "character varying", "json", "jsonb", "numeric", "money")
_BYTES_MAX = {"name": 63, '"char"': 1}
_ESCAPED_NUL = re.compile(r"(?<!\\)(\\\\)*\\u0000")


def sql_type(type: pa.DataType) -> str:
    """Returns PostgreSQL's name for the type of a new column. Nested values are stored as JSON."""
    if pa.types.is_decimal(type):
        return f"numeric({type.precision},{type.scale})"
    return _NAMES.get(str(type), "jsonb")


def column_of(name: str, declared: str, *, nullable: bool = True) -> Column:
    """Describes a column whose type is `declared`, as `format_type` prints it.

    PostgreSQL parses values of other types, such as enums and intervals, from text.
    """
    found = _MODIFIERS.search(declared)
    size, scale = (int(found[1]), int(found[2] or 0)) if found else (None, 0)
    kind = _MODIFIERS.sub("", declared)
    type = _TYPES.get(kind, pa.string())
    convert: Converter | None = None
    if kind.endswith("[]"):
        item = column_of(name, declared.removesuffix("[]"))
        convert = partial(_array, values.converter(item.type, convert=item.convert), item.type)
    elif kind == "numeric" and size is not None and 0 <= scale <= size <= DECIMAL_DIGITS_MAX:
        type = pa.decimal128(size, scale)
    elif kind == "numeric":
        convert = partial(_numeric, size, scale)
    elif kind in ("json", "jsonb"):
        convert = _jsonb if kind == "jsonb" else values.to_json
    elif kind == "bytea":
        type, convert = pa.binary(), _bytea
    elif kind == "real":
        convert = _real
    elif kind == "money":
        convert = partial(_money, size or 0)
    elif kind in _BYTES_MAX:
        convert = partial(_short_text, _BYTES_MAX[kind])
    elif kind.partition(" ")[0] == "interval":
        convert = _interval
    elif _TIME_FROM_TEXT.fullmatch(kind):
        convert = values.to_time_text
    elif type == pa.string():
        convert = partial(_text, size if kind.startswith("character") else None)
    elif size is not None:
        convert = partial(_time, type, size)
    return Column(name, type, nullable, convert, declared)


def unlimited_type(column: Column) -> str | None:
    """Returns a column's type without its limits, if PostgreSQL may round values to those limits unnoticed.

    This is the case for values that are passed as text, which no converter has parsed and checked.
    """
    declared = column.declared or ""
    if column.type != pa.string() or not _ROUNDS.fullmatch(declared):
        return None
    found = re.sub(r"^interval[a-z ]*", "interval", _MODIFIERS.sub("", declared))
    return None if found == declared else found


def is_parsed_unchecked(column: Column) -> bool:
    """Returns whether PostgreSQL may parse a column's values from text that no converter has checked.

    This includes all arrays except those of text, because a result can give an array as a literal.
    """
    kind = _MODIFIERS.sub("", column.declared or "")
    is_checked = kind in _CHECKED or (kind.startswith("interval") and not kind.endswith("[]"))
    return column.type == pa.string() and not is_checked


def _interval(value: Any) -> str | None:
    """Converts a duration. With IntervalStyle = sql_standard, a single leading sign would apply to all its parts."""
    text = values.to_time_text(value)
    return "+".join(found.groups()) if text and (found := _MIXED_SIGNS.fullmatch(text)) else text


def _real(value: Any) -> float | None:
    return None if (value := values.parsed(value)) is None else values.to_printed_single(value)


def _money(scale: int, value: Any) -> str | None:
    if (value := values.parsed(value)) is None:
        return None
    if not isinstance(value, str):
        return values.to_text(values.to_decimal(DECIMAL_DIGITS_MAX, scale, value))
    if re.search(rf"\.[0-9]{{{scale}}}0*[1-9][^.,]*$", value):
        raise ValueError("too many digits")
    return _text(None, value)


def _short_text(bytes_max: int, value: Any) -> str:
    if len((text := _text(None, value)).encode()) > bytes_max:
        raise ValueError("the text is too long")
    return text


def _text(length: int | None, value: Any) -> str:
    text = value if value.__class__ is str else values.to_text(value)
    if "\0" in text or (length is not None and len(text) > length):
        raise ValueError("the text is too long or contains NUL")
    return text


def _jsonb(value: Any) -> str:
    text = values.to_json(value)
    if "\\u0000" in text and _ESCAPED_NUL.search(text):
        raise ValueError("the text contains NUL")
    if isinstance(value, str):  # Only JSON that is given as text can repeat a key.
        check_json_keys(text)
    return text


def check_json_keys(text: str) -> None:
    """Raises ValueError if an object in a JSON text repeats a key or is malformed."""
    if "{" in text:
        json.loads(text, object_pairs_hook=_check_keys, parse_float=str, parse_int=str)


def _check_keys(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("a key is repeated, and jsonb would keep only its last value")


def _numeric(precision: int | None, scale: int, value: Any) -> str | None:
    if (value := values.parsed(value)) is None:
        return None
    number = values.to_number(value) if precision is None else values.to_decimal(precision, scale, value)
    return str(number) if isinstance(value, str) else values.to_text(number)


def _time(type: pa.DataType, digits: int, value: Any) -> Any:
    if (value := values.parsed(value)) is None:
        return None
    return values.to_time(digits, value) if type == TIME else values.to_timestamp(digits, type.tz is not None, value)


def _bytea(value: Any) -> bytes | None:
    value = values.parsed(value)
    if isinstance(value, str) and value.startswith("\\x"):  # PostgreSQL's own notation.
        return bytes.fromhex(value[2:])
    return None if value is None else values.to_bytes(value)


def _array(convert: Converter, type: pa.DataType, value: Any) -> str | None:
    """Converts a list to an array literal. Text is taken to be a literal already."""
    value = values.parsed(value)
    if value is None or isinstance(value, str):
        return None if value is None else _text(None, value)
    if value.__class__ is not list:
        raise TypeError("not a list")
    items = [_array(convert, type, one) if one.__class__ is list else _item(type, convert(one)) for one in value]
    return "{" + ",".join(map(str, items)) + "}"


def _item(type: pa.DataType, value: Any) -> str:
    if value is None:
        return "NULL"
    text = values.to_text(UUID(bytes=value) if type == pa.uuid() else value)
    text = "\\x" + text if type == pa.binary() else text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
