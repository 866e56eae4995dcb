"""Decides which type a column of a sink needs for the results of queries and functions.

A column keeps its type for as long as its values fit exactly, so a table keeps the types with which it was created.

Pure: this module does no I/O.
"""

import math
from collections.abc import Collection
from datetime import datetime
from decimal import Decimal
from typing import Any

import pyarrow as pa

from magnetar.pipelines._model.converters import fits
from magnetar.pipelines._model.json_values import LongNumber, from_json, json_text
from magnetar.pipelines._model.value_types import (
    BLOB,
    BOOLEAN,
    DIGITS_MAX,
    DOUBLE,
    FINE_DECIMAL,
    JSON,
    LONG_INTEGER,
    NULL,
    VARCHAR,
    ValueType,
    fields_of,
    is_number,
    merged,
    scalar_type,
    struct_of,
)


def declared_type(known: ValueType, new: ValueType, *, widens: bool) -> ValueType | None:
    """Returns the type of a column that receives a query's values of type `new`, or None if no such value can fit.

    Integers are not widened here. `holding` widens them at the first value that needs it.
    """
    if known == NULL:
        return new
    if new in (known, NULL, JSON) or known == JSON:
        return known
    if pa.types.is_nested(known) or pa.types.is_nested(new):
        return _declared_nested(known, new, widens=widens)
    if is_number(known) and is_number(new):
        both_decimal = pa.types.is_decimal(known) and pa.types.is_decimal(new)
        return _wider_decimal(known, new) if widens and both_decimal else known
    both_text = not any(is_number(one) or one == BOOLEAN for one in (known, new))
    is_alike = VARCHAR in (known, new) or (pa.types.is_timestamp(known) and pa.types.is_timestamp(new))
    return known if both_text and is_alike else None


def _wider_decimal(known: ValueType, new: ValueType) -> ValueType:
    """A sum has all digits, so more places leave it fewer before the point. The sink checks the stored values."""
    if (found := merged(known, new)) != JSON:
        return found
    return pa.decimal128(DIGITS_MAX, max(known.scale, new.scale))


def _declared_nested(known: ValueType, new: ValueType, *, widens: bool) -> ValueType | None:
    if pa.types.is_struct(known) and pa.types.is_struct(new):
        fields = fields_of(known) or {}
        found = {one.name: declared_type(fields.get(one.name, NULL), one.type, widens=widens) for one in new}
        return None if any(one is None for one in found.values()) else struct_of(fields | found)
    if pa.types.is_list(known) and pa.types.is_list(new):
        item = declared_type(known.value_type, new.value_type, widens=widens)
        return None if item is None else pa.list_(item)
    return known if pa.types.is_map(known) and pa.types.is_map(new) else None


def holding(known: ValueType, value: Any, *, widens: bool) -> ValueType | None:
    """Returns the type that a column needs to also hold a Python value exactly, or None if there is no such type."""
    if value is None or known == JSON:
        return known
    if not isinstance(value, dict | list | tuple):
        return _holding_scalar(known, value, widens=widens)
    if known == NULL:
        return JSON
    if isinstance(value, dict) and pa.types.is_struct(known):
        fields = fields_of(known) or {}
        found = {str(name): holding(fields.get(name, NULL), one, widens=widens) for name, one in value.items()}
        if any(one is None for one in found.values()):
            return None
        wider = struct_of(fields | {name: JSON if one == NULL else one for name, one in found.items()})
        return None if wider == JSON else wider
    if isinstance(value, dict) and pa.types.is_map(known):
        item = _holding_all(known.item_type, value.values(), widens=widens)
        has_keys = fits(pa.map_(known.key_type, JSON), from_json(json_text(dict.fromkeys(value))), "")
        return pa.map_(known.key_type, item) if item is not None and has_keys else None
    if not isinstance(value, dict) and pa.types.is_list(known):
        item = _holding_all(known.value_type, value, widens=widens)
        return None if item is None else pa.list_(item)
    return None


def _holding_all(known: ValueType, values: Collection[Any], *, widens: bool) -> ValueType | None:
    for value in values:
        if (known := holding(known, value, widens=widens)) is None:
            return None
    return known


def _holding_scalar(known: ValueType, value: Any, *, widens: bool) -> ValueType | None:
    if type(value) is datetime and pa.types.is_timestamp(known) and known.unit == "us":
        return known
    own = scalar_type(value)
    if isinstance(value, Decimal) and not isinstance(value, LongNumber):
        own = FINE_DECIMAL
    if known == NULL:
        candidates = [own, LONG_INTEGER, DOUBLE] if own == FINE_DECIMAL else [own]
    elif widens and is_number(own) and pa.types.is_integer(known):
        candidates = [known, LONG_INTEGER if isinstance(value, int) else own]
    else:
        candidates = [known]
    plain = from_json(json_text(value))
    return next((type for type in candidates if _is_exact(type, own, value, plain)), None)


def _is_exact(type: ValueType, own: ValueType, value: Any, plain: Any) -> bool:
    """Returns whether a type holds a value, whose own type is `own` and whose JSON form is `plain`."""
    if is_number(own) and not is_number(type):
        # A text column accepts a decimal only if the input row had that decimal as text.
        return type == VARCHAR and isinstance(plain, str) and math.isfinite(value)
    if (is_number(type) and not is_number(own)) or (type == BLOB and own != BLOB):
        return False
    if type == DOUBLE and isinstance(plain, LongNumber):
        return False
    return fits(type, plain, "")


def has_nul(value: object) -> bool:
    """Returns whether any text in a value has a NUL character."""
    match value:
        case str():
            return "\0" in value
        case dict():
            return any(has_nul(one) for pair in value.items() for one in pair)
        case list() | tuple():
            return any(map(has_nul, value))
    return False
