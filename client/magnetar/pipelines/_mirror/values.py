"""Maps PostgreSQL's types to the types of pipelines, and converts the text of a value to JSON.

A value that its type in a pipeline cannot hold, such as the date `infinity`, keeps PostgreSQL's text. So does every
value of a type that is not listed here, and its schema names that type as `sourceType`. No value is changed or
dropped.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from json.encoder import encode_basestring as quoted
from typing import Any, NamedTuple

from magnetar.pipelines._model.json_values import NOT_FINITE, json_text
from magnetar.pipelines._model.value_types import DIGITS_MAX

SETTINGS: Mapping[str, str] = {
    "client_encoding": "UTF8",
    "DateStyle": "ISO",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "bytea_output": "hex",
    "extra_float_digits": "3",
}
"""The session settings under which PostgreSQL writes values as this module expects, and with all their digits."""

_NUMERIC = 1700
_TIMESTAMP = re.compile(r"(\d{4}-\d\d-\d\d) ([\d:.]+)(?:\+00)?")
_ARRAY_TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"|([{},])|([^{},]+)', re.DOTALL)


class ColumnType(NamedTuple):
    """How the values of a PostgreSQL type are published.

    Attributes:
        schema: The JSON Schema of a value or NULL.
        to_json: Converts PostgreSQL's text to JSON.
        to_key: Like `to_json`, but gives equal values the same text.
    """

    schema: Mapping[str, Any]
    to_json: Callable[[str], str]
    to_key: Callable[[str], str]


def _type(kinds: str, to_json: Callable[[str], str] = quoted, **keywords: str) -> ColumnType:
    return ColumnType({"type": [*kinds.split(), "null"], **keywords}, to_json, to_json)


def _float(text: str) -> str:
    return quoted(text) if text in NOT_FINITE else repr(float(text))


def _timestamp(text: str) -> str:
    found = _TIMESTAMP.fullmatch(text)
    return f'"{found[1]}T{found[2]}Z"' if found else quoted(text)


_TEXT, _INTEGER = _type("string"), _type("integer", str)
_DOUBLE = _type("number string", _float, sqlType="DOUBLE")
_BY_OID: Mapping[int, ColumnType] = {
    16: _type("boolean", lambda text: "true" if text == "t" else "false"),
    17: _type("string", lambda text: f'"{text[2:]}"', sqlType="BLOB"),
    **dict.fromkeys((18, 19, 25, 1043), _TEXT),
    **dict.fromkeys((774, 829, 1560, 1562), _TEXT),  # MAC addresses and bit strings compare as their text does.
    **dict.fromkeys((20, 21, 23, 26), _INTEGER),
    **dict.fromkeys((700, 701), _DOUBLE),
    1082: _type("string", format="date"),
    1083: _type("string", sqlType="TIME"),
    1114: _type("string", _timestamp, format="date-time", sqlType="TIMESTAMP"),
    1184: _type("string", _timestamp, format="date-time"),
    2950: _type("string", format="uuid"),
}


def column_type(oid: int, modifier: int, name: str, *, is_array: bool) -> ColumnType:
    """Returns the type of a column. For a domain, pass its base type. For an array, pass the type of its items."""
    item = (_numeric(modifier) if oid == _NUMERIC else _BY_OID.get(oid)) or _type("string", sourceType=name)
    item = _TEXT if name == "text" else item
    if not is_array:
        return item

    def to_json(text: str) -> str:
        return _array(text, item.to_json)

    return ColumnType({"type": ["array", "null"], "items": item.schema}, to_json, to_json)


def _numeric(modifier: int) -> ColumnType | None:
    """Returns None if DECIMAL is too narrow. A number is published as text, because most JSON parsers round it."""
    found = _type("string", format="decimal")
    if modifier >= 4:
        precision, scale = (modifier - 4) >> 16, ((modifier - 4 & 0x7FF) ^ 0x400) - 0x400
        digits = max(precision, scale) - min(scale, 0)
        if digits > DIGITS_MAX:
            return None
        found = _type("string", format="decimal", sqlType=f"DECIMAL({digits},{max(scale, 0)})")
    return found._replace(to_key=lambda text: json_text(Decimal(text)))


def _array(text: str, item_to_json: Callable[[str], str]) -> str:
    if not text.startswith("{"):  # The text states lower bounds other than 1, which a JSON array cannot express.
        return quoted(text)

    def token(found: re.Match[str]) -> str:
        if found[2]:
            return {"{": "[", "}": "]", ",": ","}[found[2]]
        if found[3]:
            return "null" if found[3] == "NULL" else item_to_json(found[3])
        return item_to_json(re.sub(r"\\(.)", r"\1", found[1], flags=re.DOTALL))

    return _ARRAY_TOKEN.sub(token, text)
