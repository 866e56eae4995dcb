"""Finds the values that Protobuf's JSON parser accepts but changes.

The parser reads 9007199254740993.0 as an integer by way of a float, skips whatever is not base64 in bytes, and rounds
the integers in a `Struct`. Fields of the types `float` and `double` take the nearest value, as their type says.

Pure: this module does no I/O.
"""

import re
from decimal import Decimal
from typing import Any

from magnetar.client._schema.differences import BadValue, changed, shown
from magnetar.client._schema.protobuf_values import WRAPPERS, is_map

_ANY = "google.protobuf.Any"
_DURATION = "google.protobuf.Duration"
_UNTYPED = frozenset(f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue"))
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]*=*")
_NANOSECONDS = re.compile(r"[^.]*(?:\.[0-9]{0,9}0*)?s")
"""The parser reads the fraction of a duration by itself, so 1.5e-05s would become 1.000005s."""
_FLOAT_OVERFLOW = 2**128 - 2**103
_DOUBLE_OVERFLOW = 2**1024 - 2**970


def check_message(value: Any, descriptor: Any, pool: Any) -> None:
    """Checks JSON that the parser has accepted, with Decimal for fractions. Raises BadValue or ArithmeticError."""
    if descriptor.full_name in _UNTYPED:
        _check_untyped(value)
    elif descriptor.full_name in WRAPPERS:
        _check_value(value, descriptor.fields[0], pool)
    elif descriptor.full_name == _DURATION:
        if not _NANOSECONDS.fullmatch(value):
            raise BadValue(f"expected seconds with at most 9 decimal places and no exponent, got {shown(value)}")
    elif descriptor.full_name == _ANY and value:
        inner = pool.FindMessageTypeByName(value["@type"].rpartition("/")[2])
        is_wrapped = inner.full_name in (_ANY, _DURATION, *_UNTYPED, *WRAPPERS)
        check_message(value["value"] if is_wrapped else value, inner, pool)
    elif isinstance(value, dict):
        fields = {**descriptor.fields_by_name, **{field.json_name: field for field in descriptor.fields}}
        if descriptor.extension_ranges:
            fields |= {f"[{field.full_name}]": field for field in pool.FindAllExtensions(descriptor)}
        seen: dict[int, Any] = {}
        for name, part in value.items():
            if (field := fields.get(name)) is not None:
                if seen.setdefault(field.number, part) != part:
                    raise BadValue("the field has different values under its two names", name)
                try:
                    _check_field(part, field, pool)
                except BadValue as error:
                    raise error.inside(name) from None


def _check_field(value: Any, field: Any, pool: Any) -> None:
    if value is None:
        return
    if is_map(field):
        key_field = field.message_type.fields_by_name["key"]
        is_numeric = key_field.type not in (field.TYPE_STRING, field.TYPE_BOOL)
        if is_numeric and len(set(map(Decimal, value))) < len(value):
            raise BadValue("two keys of the map are the same number")
        for key, part in value.items():
            _check_value(key, key_field, pool)
            _check_value(part, field.message_type.fields_by_name["value"], pool)
    else:
        for part in value if field.is_repeated else [value]:
            _check_value(part, field, pool)


def _check_value(value: Any, field: Any, pool: Any) -> None:
    if field.message_type is not None:
        check_message(value, field.message_type, pool)
    elif field.type == field.TYPE_BYTES:
        if not _BASE64.fullmatch("".join(value.split())):
            raise BadValue(f"expected base64, got {shown(value)}")
    elif field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE):
        limit = _FLOAT_OVERFLOW if field.type == field.TYPE_FLOAT else _DOUBLE_OVERFLOW
        if (number := Decimal(value)).is_finite() and number.copy_abs() >= limit:
            raise BadValue(f"{shown(value)} is too large for its type")
    elif field.type not in (field.TYPE_STRING, field.TYPE_BOOL):
        is_float_text = isinstance(value, str) and field.enum_type is None and not set(value).isdisjoint(".eE")
        if (is_float_text or isinstance(value, Decimal)) and Decimal(value) != (stored := int(float(value))):
            raise changed(value, stored, "write an integer without a fraction or an exponent")


def _check_untyped(value: Any) -> None:
    if isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            _check_untyped(part)
    # JavaScript prints a large double as its shortest digits, followed by zeros.
    elif isinstance(value, int) and value not in (stored := float(value), Decimal(repr(stored))):
        raise changed(value, stored, "write it as a string, because the numbers in a Struct are doubles")
