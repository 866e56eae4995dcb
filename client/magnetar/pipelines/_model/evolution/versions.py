"""Decides how columns follow a new version of a topic's schema that does more than add fields and widen types.

The schema of a mirrored table is the table's definition. Its types apply at once, and the values of earlier rows are
converted to them. In other topics, producers may go on using earlier versions, so a column keeps its type until a row
needs the new one.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa

from magnetar.pipelines._model.json_values import DECIMAL_TEXT, LongNumber, from_json, json_text
from magnetar.pipelines._model.topic_schema import Shape
from magnetar.pipelines._model.value_types import (
    BOOLEAN,
    DATE,
    DIGITS_MAX,
    JSON,
    OPEN_DECIMAL,
    VARCHAR,
    ValueType,
    is_number,
    merged,
)


def replaces(known: ValueType, new: ValueType) -> bool:
    """Returns whether the new type of a table's column replaces the known type, because no type holds both."""
    if pa.types.is_list(known) and pa.types.is_list(new):
        return replaces(known.value_type, new.value_type)
    if new == OPEN_DECIMAL and (known == JSON or (pa.types.is_decimal(known) and known.precision == DIGITS_MAX)):
        return False  # The schema leaves the scale open, and the values have decided it.
    return bool(known != new and merged(known, new) == JSON)


def recast(type: ValueType, value: Any) -> Any:
    """Returns a value that was written for another type in the JSON form of this type, if that keeps its meaning."""
    if pa.types.is_list(type) and isinstance(value, list):
        return [recast(type.value_type, one) for one in value]
    if type == VARCHAR and isinstance(value, int | float | LongNumber):
        return json_text(value)
    if type == BOOLEAN and isinstance(value, str | int):
        return {"true": True, "false": False, 1: True, 0: False}.get(value, value)
    if type == DATE and isinstance(value, str):
        return value.removesuffix("T00:00:00Z")
    if is_number(type) and isinstance(value, str) and DECIMAL_TEXT.fullmatch(value):
        with suppress(ValueError):
            return from_json(json_text(Decimal(value)))
    return int(value) if is_number(type) and isinstance(value, bool) else value


def types_for(defined: ValueType) -> Iterator[ValueType]:
    """Yields the types that a column can have under its schema, the preferred one first."""
    if pa.types.is_list(defined):
        yield from map(pa.list_, types_for(defined.value_type))
    elif defined == OPEN_DECIMAL:
        scales = (18, *range(20, DIGITS_MAX + 1), *range(19, -1, -1))  # A quotient in PostgreSQL has 20 places.
        yield from (pa.decimal128(DIGITS_MAX, scale) for scale in scales)
    elif defined != JSON:
        yield defined


def document_fields(fields: Mapping[str, Shape]) -> list[str]:
    """Returns the fields whose text, or the text of whose items, is a JSON document."""
    return [name for name, one in fields.items() if (one.items or one).source_type in ("json", "jsonb")]
