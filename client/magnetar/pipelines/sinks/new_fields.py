"""Finds the fields that a table's structs lack for untyped JSON values, such as the dicts that a function returns.

Like a new column, a new field gets the type of its first value.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from itertools import chain
from typing import Any

import pyarrow as pa

from magnetar.pipelines.sinks import RowsRejected
from magnetar.pipelines.sinks.column_types import Column, is_json, is_list, matching_names, type_of
from magnetar.pipelines.sinks.values import UNFIT, JsonText, converter, parsed

FIELDS_MAX = 1000
"""The number of fields at which a struct stops gaining new fields."""

_NAME = re.compile(r"[^\0\ud800-\udfff]+")
_TYPES = {bool: pa.bool_(), int: pa.int64(), Decimal: pa.float64(), str: pa.string()}


@contextmanager
def adding_fields(existing: Sequence[Column], rows: pa.Table) -> Iterator[pa.Schema]:
    """Yields the schema of the rows, in which each JSON column that adds fields to a struct has the extended struct
    type.

    Pass the schema to `needed_columns`, and convert the rows inside the `with` block. If the conversion rejects some
    rows, it is unclear which rows are at fault: a rejected row may have decided the type of a new field, and other rows
    may have failed only because of that type. The error is therefore changed to name no rows, which makes the sink
    writer retry with smaller writes.
    """
    schema, types = rows.schema, {column.name: column.type for column in existing}
    for name, stored in matching_names(rows.column_names, types).items():
        if _has_struct(types[stored]) and is_json(type_of(schema.field(name))):
            with suppress(*UNFIT):  # The conversion reports the row whose JSON cannot be read.
                values = parsed(JsonText(f"[{','.join(filter(None, rows.column(name).to_pylist()))}]"))
                if _field_count(needed := _needed(types[stored], values)) > _field_count(types[stored]):
                    schema = schema.set(schema.get_field_index(name), pa.field(name, needed))
    try:
        yield schema
    except RowsRejected as error:
        if schema != rows.schema:
            error.reasons = {}
        raise


def _field_count(type: pa.DataType) -> int:
    return sum(1 + _field_count(type.field(index).type) for index in range(type.num_fields))


def _has_struct(type: pa.DataType) -> bool:
    if pa.types.is_map(type):
        return _has_struct(type.item_type)
    return _has_struct(type.value_type) if is_list(type) else bool(pa.types.is_struct(type))


def _needed(type: pa.DataType, values: Sequence[Any]) -> pa.DataType:
    """Adds the fields of these values to a type that contains a struct."""
    if is_list(type):
        return pa.list_(_needed(type.value_type, [item for one in values if isinstance(one, list) for item in one]))
    objects = [one for one in values if isinstance(one, dict)]
    if pa.types.is_map(type):
        return pa.map_(type.key_type, _needed(type.item_type, [item for one in objects for item in one.values()]))
    fields = {field.name.lower(): field for field in type}
    for lower, field in fields.items():
        if _has_struct(field.type):
            inner = [value for one in objects for name, value in one.items() if name.lower() == lower]
            fields[lower] = field.with_type(_needed(field.type, inner))
    if any(name.lower() not in fields for name in set(chain.from_iterable(objects))):
        for name, value in chain.from_iterable(one.items() for one in objects):
            if value is not None and name.lower() not in fields and len(fields) < FIELDS_MAX and _NAME.fullmatch(name):
                fields[name.lower()] = pa.field(name, _type_for(value))
    return pa.struct(fields.values())


def _type_for(value: object) -> pa.DataType:
    """Returns the scalar type that holds a parsed JSON value exactly, or the type JSON if there is none."""
    with suppress(KeyError, *UNFIT):
        converter(type := _TYPES[value.__class__])(value)
        return type
    return pa.json_()
