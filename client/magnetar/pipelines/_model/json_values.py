"""The JSON form of values, in which results are published and rows are kept in the state.

A decimal is a number with all its digits. Dates, times and timestamps are ISO 8601 text, a UUID is text, and bytes are
hexadecimal text. JSON has no NaN or infinity, so they are the strings "NaN", "Infinity" and "-Infinity".

Pure: this module does no I/O.
"""

import json
import math
import re
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from magnetar.client.schema import schema_id_of

VALUE_BYTES_MAX = 4 << 20
"""Maximum size of a result or a state value. It leaves space for the metadata in a message of 5 MiB."""

DELETIONS = (b"", b"null")
"""The payloads that delete their key. Kafka Connect publishes `null` if its converter writes JSON without schemas."""

DECIMAL_TEXT = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?(E[+-][0-9]+)?")
"""The text that Python writes for a finite Decimal. Other text, such as 00501, is not taken for a decimal."""

NOT_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}

_CONTAINERS = (dict, list, tuple)


class LongNumber(Decimal):
    """A JSON number whose digits a float would not keep."""


class DecimalFromText(Decimal):
    """A decimal that a row holds as text. If a function passes it on unchanged, the result has the same text."""

    original_text: str


def _number(text: str) -> float | LongNumber:
    value = float(text)
    if (len(text) <= 15 and "e" not in text and "E" not in text) or repr(value) == text:
        return value
    try:
        exact = LongNumber(text)
    except ArithmeticError:
        raise ValueError("the exponent of a number is too large") from None
    return value if Decimal(repr(value)) == exact else exact


def nearest_float(text: str) -> float | LongNumber:
    """Parses a number as a float, unless that would turn it into infinity or zero."""
    value = float(text)
    return value if value and not math.isinf(value) else _number(text)


with_floats: Callable[[str], Any] = json.JSONDecoder(parse_float=nearest_float).decode
"""Parses JSON for a function."""

_DECODER = json.JSONDecoder(parse_float=_number)
_scan: Callable[[str, int], tuple[Any, int]] = _DECODER.scan_once  # type: ignore[attr-defined]


def from_json(text: str) -> Any:
    """Parses JSON without rounding its numbers. Raises ValueError or RecursionError."""
    try:
        value, end = _scan(text, 0)
    except StopIteration:
        return _DECODER.decode(text)
    return value if end == len(text) else _DECODER.decode(text)  # Only `decode` handles surrounding whitespace.


def object_of(payload: bytes, parse: Callable[[str], Any] = from_json) -> dict[str, Any]:
    """Parses a payload as a JSON object. Raises ValueError with the reason."""
    try:
        row = parse(payload.decode())
    except ValueError, RecursionError:
        # A payload that fits its schema has been converted to JSON by now, so one that still has a schema id does not
        # fit.
        if schema_id := schema_id_of(payload):
            raise ValueError(f"the payload does not fit schema {schema_id}, or there is no such schema") from None
        raise ValueError("the payload is not JSON") from None
    if not isinstance(row, dict):
        remedy = ": publish each row as a message, over HTTP as application/jsonl" if isinstance(row, list) else ""
        raise ValueError(f"the payload is JSON, but not an object{remedy}")
    return row


def to_json(value: Any) -> bytes:
    """Encodes a result in UTF-8.

    Raises:
        TypeError: The value contains a type that has no JSON form.
        ValueError: The value is not valid Unicode, or exceeds VALUE_BYTES_MAX.
    """
    try:  # This runs for every result, so it avoids the calls of `json_text` and `limited`.
        encoded = _COMPACT.encode(value).encode()
    except TypeError, ValueError:
        try:
            encoded = _written(value, _COMPACT, "").encode()
        except UnicodeEncodeError:
            raise _invalid_unicode(value) from None
    return encoded if len(encoded) <= VALUE_BYTES_MAX else limited(encoded)


def check_keys(value: Any) -> None:
    """Raises ValueError if two keys of a dict have the same text in JSON, at any depth of a dict, list or tuple."""
    if isinstance(value, dict):
        for key in value:
            if key.__class__ is not str:
                check_distinct(value)
                break
        value = value.values()
    for one in value:
        if isinstance(one, _CONTAINERS):
            check_keys(one)


def check_distinct(keys: Iterable[Any]) -> None:
    """Raises ValueError if two keys have the same text in JSON, as 1 and "1" do."""
    seen = set[str]()
    for key in keys:
        name = key if isinstance(key, str) else str(key) if type(key) is int else json_text(key).strip('"')
        if name in seen:
            raise ValueError(f"two keys of an object are both {shown(name)} in JSON: give all keys one type")
        seen.add(name)


def _invalid_unicode(value: Any) -> ValueError:
    """Returns the error for a value that contains half of a surrogate pair, such as a truncated emoji."""
    for name, one in value.items() if isinstance(value, dict) else ():
        if re.search(r"[\ud800-\udfff]", json_text({name: one})):
            return ValueError(f"field {name!r} has text that is not valid Unicode: {shown(one)}")
    return ValueError(f"the value has text that is not valid Unicode: {shown(value)}")


def limited(encoded: bytes) -> bytes:
    """Returns an encoded value unchanged. Raises ValueError if it exceeds VALUE_BYTES_MAX."""
    if len(encoded) > VALUE_BYTES_MAX:
        raise ValueError(f"a result or a value of `state` is larger than 4 MiB as JSON (size=`{len(encoded)}`)")
    return encoded


def json_text(value: Any, *, spaces: bool = False) -> str:
    """Returns the JSON form of a value, optionally with a space after each separator. Raises TypeError."""
    encoder = _SPACED if spaces else _COMPACT
    try:
        return encoder.encode(value)
    except TypeError, ValueError:  # The fast encoder cannot write long decimals, NaN, or keys such as dates.
        return _written(value, encoder, "")


def text_of(value: object) -> str:
    """Returns the text for a value of a type that JSON lacks. Raises TypeError if the type is not supported."""
    if (text := getattr(value, "original_text", None)) is not None:
        return str(text)
    match value:
        case datetime():
            in_utc = value if value.tzinfo is None else value.astimezone(UTC).replace(tzinfo=None)
            return f"{in_utc.isoformat()}Z"
        case date() | time():
            return value.isoformat()
        case bytes() | bytearray():
            return value.hex()
        case UUID() | timedelta():
            return str(value)
        case Decimal():
            return _digits(value)
    raise TypeError(f"{type(value).__name__} is not a supported type: {shown(value)}")


def key_text(value: Any) -> str | None:
    """Returns the message key for a value of a key column."""
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, date | time | UUID | bytes | DecimalFromText) and not isinstance(value, datetime):
        return text_of(value)
    return to_json(value).decode()


def shown(value: object) -> str:
    """Returns the beginning of a value for an error message."""
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:60]}..."


def _digits(value: Decimal) -> str:
    """Returns a decimal without trailing zeros. `normalize` would round it to the precision of the context."""
    if not value.is_finite() or abs(value.adjusted()) > 100:
        return str(value)
    text = f"{value:f}"
    return text.rstrip("0").removesuffix(".") if "." in text else text


def _simple(value: object) -> object:
    """Converts a value for the fast encoder. Raises TypeError if that is not possible."""
    if not isinstance(value, Decimal) or isinstance(value, DecimalFromText):
        return text_of(value)
    if value.is_finite() and abs(value.adjusted()) <= 100:
        if value == value.to_integral_value():
            return int(value)
        if Decimal(repr(float(value))) == value:
            return float(value)
    raise TypeError


def _written(value: Any, encoder: json.JSONEncoder, field: str) -> str:
    if isinstance(value, dict):
        members = []
        for key, one in value.items():
            name = key if isinstance(key, str) else _written(key, encoder, field).strip('"')
            text = _written(one, encoder, f"{field}.{name}" if field else name)
            members.append(f"{encoder.encode(name)}{encoder.key_separator}{text}")
        return f"{{{encoder.item_separator.join(members)}}}"
    if isinstance(value, list | tuple):
        return f"[{encoder.item_separator.join(_written(one, encoder, field) for one in value)}]"
    if isinstance(value, float | Decimal) and not Decimal(value).is_finite():
        return '"NaN"' if Decimal(value).is_nan() else '"Infinity"' if value > 0 else '"-Infinity"'
    try:
        return encoder.encode(value)
    except TypeError:
        if isinstance(value, Decimal):
            return _digits(value)
        raise TypeError(f"field {field} has the unsupported type {type(value).__name__}: {shown(value)}") from None


_COMPACT = json.JSONEncoder(default=_simple, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_SPACED = json.JSONEncoder(default=_simple, ensure_ascii=False, allow_nan=False)
"""The encoders are created once, whereas `json.dumps` would create an encoder for each call."""
