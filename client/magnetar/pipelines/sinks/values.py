"""Converts single values to the type of a table's column, exactly or not at all.

A value may change its form, but never its meaning: 3.0 becomes the integer 3, and a date becomes ISO 8601 text. A
64-bit float stands for the shortest decimal number that identifies it, so 19.99 converts in both directions. This does
not hold for a 32-bit float, because readers widen its 19.99 to 19.989999771118164. A timestamp without a time zone is
taken as UTC.

Pure: this module does no I/O.
"""

import json
import math
import re
import struct
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from functools import partial
from typing import Any
from uuid import UUID

import pyarrow as pa

from magnetar.client._tooling.schemas import split_months
from magnetar.pipelines.sinks.column_types import is_json, is_list, matching_names

Converter = Callable[[Any], Any]
"""A function that converts a value other than None. It raises an exception in UNFIT if the value would change."""

UNFIT = (ValueError, TypeError, ArithmeticError, RecursionError)

TIME_TEXT = {b"type": b"time"}
"""Metadata that marks a nested text field whose values are converted with `to_time_text`."""

_NUMBER = re.compile(r"[+-]?(?!0[0-9])(([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?|Infinity)|NaN")
"""Matches text that stands for a number. Text with leading zeros, such as the postal code 00501, does not match."""

_TIMEDELTA = re.compile(r"-?[0-9]+ days?, [0-9:.]+")
"""Python's text of a duration, whose comma DuckDB does not parse."""
_TIME_BELOW_MICROSECONDS = re.compile(r"\.[0-9]{6}0*[1-9]")
_BELOW_MICROSECONDS = re.compile(r"[.,][0-9]{6}0*[1-9]")
_BOOLEANS: dict[object, bool] = {"true": True, "false": False, "1": True, "0": False, 1: True, 0: False}
_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}


class JsonText(str):
    """The text of an untyped JSON value."""

    __slots__ = ()


class Pairs(list[tuple[Any, Any]]):
    """The keys and values of a map."""


def tagger(type: pa.DataType) -> Converter | None:
    """Returns a function that marks JSON text and maps within a value of this type, or None if there are none.

    Arrow returns them as plain strings and lists.
    """
    if is_json(type):
        return JsonText
    if pa.types.is_map(type):
        key, item = _optional(tagger(type.key_type)), _optional(tagger(type.item_type))
        return lambda pairs: Pairs((key(name), item(value)) for name, value in pairs)
    if is_list(type) and (inner := tagger(type.value_type)):
        item = _optional(inner)
        return lambda values: list(map(item, values))
    if pa.types.is_struct(type) and any(tagger(field.type) for field in type):
        fields = {field.name: _optional(tagger(field.type)) for field in type}
        return lambda values: {name: fields[name](value) for name, value in values.items()}
    return None


def as_documents(tag: Converter | None, value: Any) -> Any:
    """Applies `tag`, and marks the text of a value, or of the items of a list, as JSON if it is valid JSON."""
    value = value if tag is None else tag(value)
    if value.__class__ is JsonText and value.startswith(('"', '["', "[null")):  # The text was passed inside JSON.
        value = parsed(value)
    if value.__class__ is list:
        return [as_documents(None, one) for one in value]
    with suppress(*UNFIT):
        if value.__class__ is str:
            json.loads(value, parse_constant=_unsupported, parse_int=str)
            return JsonText(value)
    return value


def _optional(convert: Converter | None) -> Converter:
    return lambda value: value if value is None or convert is None else convert(value)


def converter(type: pa.DataType, *, nullable: bool = True, convert: Converter | None = None) -> Converter:
    """Returns a function that converts a value or None to what `pyarrow.array` takes for this type.

    Args:
        convert: Replaces the usual conversion. It receives JSON as JsonText.
    """
    takes_json = convert is not None or is_json(type) or _is_text(type)
    convert = convert or _converter(type)

    def converted(value: Any) -> Any:
        if value.__class__ is JsonText and not takes_json:
            value = parsed(value)
        found = None if value is None else convert(value)
        if found is None and not nullable:
            raise ValueError("a value is required")
        return found

    return converted


def parsed(value: Any) -> Any:
    """Parses JsonText without rounding its numbers. Returns any other value unchanged."""
    return json.loads(value, parse_float=Decimal) if isinstance(value, JsonText) else value


def _converter(type: pa.DataType) -> Converter:
    if pa.types.is_integer(type):
        lowest = -(1 << type.bit_width - 1) if pa.types.is_signed_integer(type) else 0
        return partial(_integer, range(lowest, lowest + (1 << type.bit_width)))
    if pa.types.is_decimal(type):
        return partial(to_decimal, type.precision, type.scale)
    if pa.types.is_timestamp(type):
        return partial(to_timestamp, _FRACTION_DIGITS[type.unit], type.tz is not None)
    if pa.types.is_time(type):
        return partial(to_time, _FRACTION_DIGITS[type.unit])
    if pa.types.is_fixed_size_binary(type):
        return partial(to_bytes, size=type.byte_width)
    if is_list(type):
        return partial(_list, _field_converter(type.value_field))
    if pa.types.is_map(type):
        return partial(_map, converter(type.key_type, nullable=False), _field_converter(type.item_field))
    if pa.types.is_struct(type):
        return partial(_struct, {field.name: _field_converter(field) for field in type})
    return to_json if is_json(type) else to_text if _is_text(type) else _SIMPLE.get(str(type), _unsupported)


def _field_converter(field: pa.Field) -> Converter:
    return converter(field.type, nullable=field.nullable, convert=to_time_text if field.metadata == TIME_TEXT else None)


def _is_text(type: pa.DataType) -> bool:
    return bool(pa.types.is_string(type) or pa.types.is_large_string(type))


def _unsupported(value: object) -> None:
    raise TypeError("the type is not supported")


# --- numbers ---


def to_number(value: Any) -> Decimal:
    """Converts a number, or text that contains one, to a Decimal."""
    if isinstance(value, float):
        return Decimal(repr(value))
    if isinstance(value, (int, Decimal)) or (isinstance(value, str) and _NUMBER.fullmatch(value)):
        return Decimal(value)
    raise TypeError("not a number")


def to_decimal(precision: int, scale: int, value: Any) -> Decimal:
    number = to_number(value)
    found = number.quantize(Decimal(1).scaleb(-scale), context=Context(prec=precision))
    if found != number:
        raise ValueError("too many digits")
    return found


def _integer(limits: range, value: Any) -> int:
    number = value if isinstance(value, (int, float)) else to_number(value)
    if not limits.start <= number < limits.stop or int(number) != number:
        raise ValueError("not an integer in the range")
    return int(number)


def _double(value: Any) -> float:
    if isinstance(value, float):
        return value
    number = to_number(value)
    found = float(number)
    if Decimal(found) == number or number.is_nan() or (not isinstance(value, int) and to_number(found) == number):
        return found
    raise ValueError("too many digits")


def _single(value: Any) -> float:
    number = _double(value)
    if _rounded_to_single(number) != number and not math.isnan(number):
        raise ValueError("too many digits")
    return number


def to_printed_single(value: Any) -> float:
    """Converts a value to a 32-bit float for a database that returns the float's shortest decimal form."""
    number = _double(value)
    found = _rounded_to_single(number)
    if found == number or math.isnan(number):
        return found
    candidates = (float(f"{found:.{digits}g}") for digits in range(1, 10))
    if next(one for one in candidates if _rounded_to_single(one) == found) != number or isinstance(value, int):
        raise ValueError("too many digits")
    return found


def _rounded_to_single(number: float) -> float:
    return float(struct.unpack("<f", struct.pack("<f", number))[0])


def _boolean(value: Any) -> bool:
    found = _BOOLEANS.get(value.lower() if isinstance(value, str) else value)
    if found is None:
        raise ValueError("not a boolean")
    return found


# --- times ---


def to_timestamp(digits: int, has_zone: bool, value: Any) -> datetime:
    """Converts a value to a timestamp in UTC whose seconds have at most `digits` fractional digits."""
    if isinstance(value, str):
        value = datetime.fromisoformat(_in_microseconds(re.sub(r"^(\d{4}-\d\d-\d\d)Z$", r"\1", value)))
    elif value.__class__ is date:
        value = datetime.combine(value, time())
    if not isinstance(value, datetime):
        raise TypeError("not a timestamp")
    _check_fraction(digits, value)
    in_utc = value if value.tzinfo is None else value.astimezone(UTC)
    if digits > 6 and not -(1 << 63) < in_utc.replace(tzinfo=UTC).timestamp() * 1e9 < 1 << 63:
        raise ValueError("out of range")
    return in_utc.replace(tzinfo=UTC if has_zone else None)


def _date(value: Any) -> date:
    found = to_timestamp(0, False, value)
    if found.time() != time():
        raise ValueError("not midnight")
    return found.date()


def to_time(digits: int, value: Any) -> time:
    """Converts a value to a time of day whose seconds have at most `digits` fractional digits."""
    if isinstance(value, str):
        value = time.fromisoformat(_in_microseconds(value))
    if not isinstance(value, time) or value.utcoffset():
        raise TypeError("not a time of day in UTC or without a zone")
    _check_fraction(digits, value)
    return value.replace(tzinfo=None)


def _in_microseconds(text: str) -> str:
    if _BELOW_MICROSECONDS.search(text):  # Python would truncate the fraction.
        raise ValueError("too many digits")
    return text


def to_time_text(value: Any) -> str | None:
    """Converts a value to text that a database parses as an interval or a time.

    A value with nanoseconds is rejected, because the database would round them off.
    """
    if (value := parsed(value)) is None:
        return None
    if "\0" in (text := to_text(value)) or _TIME_BELOW_MICROSECONDS.search(text):
        raise ValueError("the text has too many digits or contains NUL")
    return text.replace(",", "") if _TIMEDELTA.fullmatch(text) else text


def _check_fraction(digits: int, value: datetime | time) -> None:
    if value.microsecond % 10 ** max(0, 6 - digits) or getattr(value, "nanosecond", 0):  # pandas has nanoseconds.
        raise ValueError("too many digits")


def _interval_text(months: int, days: int, nanoseconds: int) -> str:
    """Formats an interval in the form that databases parse, such as `1 days 00:00:30`."""
    if nanoseconds % 1000:
        raise ValueError("too many digits")
    seconds, fraction = divmod(abs(nanoseconds) // 1000, 1_000_000)
    parts = [f"{months} months"] if months else []
    parts += [f"{days} days"] if days else []
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    parts.append(("-" if nanoseconds < 0 else "") + clock + (f".{fraction:06}" if fraction else ""))
    return " ".join(parts)


# --- text and bytes ---


def to_text(value: Any) -> str:
    """Converts any value to text. Times become ISO 8601, bytes become hexadecimal, and nested values become JSON."""
    match value:
        case str():
            value.encode()  # Parsed JSON can contain a lone surrogate.
            return value
        case bool() | int() | float():
            return json.dumps(value)
        case Decimal():
            return _decimal_text(value)
        case datetime():
            return (value.astimezone(UTC) if value.tzinfo else value).isoformat().removesuffix("+00:00") + "Z"
        case date() | time():
            return value.isoformat()
        case bytes():
            return value.hex()
        case UUID():
            return str(value)
        case pa.MonthDayNano():
            return _interval_text(*value)
        case timedelta():
            months, rest = split_months(value)
            return _interval_text(months, rest.days, (rest.seconds * 1_000_000 + rest.microseconds) * 1000)
        case list() | dict():
            return _json(value)
    raise TypeError("the type is not supported")


def _decimal_text(value: Decimal) -> str:
    """Formats a decimal without trailing zeros, which only reflect the type in which it reached the sink."""
    if not value.is_finite() or abs(value.adjusted()) >= 100:
        return str(value)
    text = format(value, "f")
    return text.rstrip("0").removesuffix(".") if "." in text else text


def to_json(value: Any) -> str:
    """Converts a value for a JSON column. Text that contains a JSON object or array is stored as that document."""
    if value.__class__ is str and value.lstrip().startswith(("{", "[")):
        try:
            json.loads(value, parse_constant=_unsupported)
        except UNFIT:
            return _json(value)
        return value
    return _json(value)


def _json(value: Any) -> str:
    match value:
        case None:
            return "null"
        case JsonText():
            return value
        case Pairs() | dict():
            pairs = value.items() if isinstance(value, dict) else value
            members = {json.dumps(to_text(name), ensure_ascii=False): _json(item) for name, item in pairs}
            if len(members) < len(value):
                raise ValueError("a key is repeated")
            return "{" + ", ".join(f"{name}: {item}" for name, item in members.items()) + "}"
        case list():
            return "[" + ", ".join(map(_json, value)) + "]"
        case int() | float() | Decimal() if Decimal(value).is_finite():
            return to_text(value)
    return json.dumps(to_text(value), ensure_ascii=False)


def to_bytes(value: Any, size: int | None = None) -> bytes:
    found = value.encode() if isinstance(value, str) else value.bytes if isinstance(value, UUID) else value
    if not isinstance(found, bytes) or size not in (None, len(found)):
        raise TypeError("not bytes of this size")
    return found


def _uuid(value: Any) -> bytes:
    return to_bytes(UUID(value) if isinstance(value, str) else value, size=16)


_SIMPLE: dict[str, Converter] = {
    "bool": _boolean,
    "double": _double,
    "float": _single,
    "date32[day]": _date,
    "binary": to_bytes,
    "large_binary": to_bytes,
    str(pa.uuid()): _uuid,
}


# --- nested values ---


def _list(item: Converter, value: Any) -> list[Any]:
    if value.__class__ is not list:
        raise TypeError("not a list")
    return list(map(item, value))


def _map(key: Converter, item: Converter, value: Any) -> list[tuple[Any, Any]]:
    pairs = [(key(name), item(one)) for name, one in _pairs(value)]
    if len({repr(name) for name, _ in pairs}) < len(pairs):
        raise ValueError("a key is repeated")
    return pairs


def _struct(fields: dict[str, Converter], value: Any) -> dict[str, Any]:
    given = {name: one for name, one in _pairs(value) if one is not None}
    if not given.keys() <= fields.keys():
        names = matching_names(_texts(given), fields)
        if len(names) < len(given):
            raise ValueError("a field is unknown")
        given = {names[name]: one for name, one in given.items()}
    return {name: convert(given.get(name)) for name, convert in fields.items()}


def _pairs(value: Any) -> Collection[tuple[Any, Any]]:
    if not isinstance(value, (dict, Pairs)):
        raise TypeError("not an object")
    return value.items() if isinstance(value, dict) else value


def _texts(names: Collection[Any]) -> Sequence[str]:
    return [name for name in names if isinstance(name, str)]
