"""Addresses the nested fields of a topic's columns, in their types and in rows.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

import pyarrow as pa

from magnetar.pipelines._model.topic_schema import NO_RULES, Shape
from magnetar.pipelines._model.value_types import ValueType, arrow_type, type_name

FieldPath: TypeAlias = tuple[str, ...]
"""The name of a column, followed by the names of nested fields. ITEMS stands for the items of a list or map."""

ITEMS = ""
"""No field can have this name."""


class Field(NamedTuple):
    """A column, or a value at any depth inside a column.

    Attributes:
        is_inferred: Whether the type comes from the rows instead of from a schema.
    """

    path: FieldPath
    type: ValueType
    shape: Shape
    is_inferred: bool


def fields_in(field: Field) -> Iterator[Field]:
    """Yields a field and all fields inside it."""
    yield field
    path, type, shape, is_inferred = field
    if pa.types.is_struct(type):
        for one in type:
            is_new = is_inferred or (bool(shape.fields) and one.name not in shape.fields)
            yield from fields_in(Field((*path, one.name), one.type, shape.fields.get(one.name, NO_RULES), is_new))
    elif pa.types.is_nested(type):
        item = type.item_type if pa.types.is_map(type) else type.value_type
        yield from fields_in(Field((*path, ITEMS), item, shape.items or NO_RULES, is_inferred))


def path_text(path: FieldPath) -> str:
    """Returns a path as error messages show it, such as `items[].price`."""
    return path[0] + "".join("[]" if part == ITEMS else f".{part}" for part in path[1:])


def with_types(columns: Mapping[str, str], changes: Mapping[FieldPath, ValueType]) -> dict[str, str]:
    """Returns the DuckDB types of the columns after these fields have got other types."""
    changed: dict[str, ValueType] = {}
    for (name, *inner), type in sorted(changes.items(), key=lambda change: len(change[0])):
        changed[name] = _replaced(changed[name] if name in changed else arrow_type(columns[name]), inner, type)
    return {**columns, **{name: type_name(type) for name, type in changed.items()}}


def _replaced(type: ValueType, path: list[str], new: ValueType) -> ValueType:
    if not path:
        return new
    first, *inner = path
    if pa.types.is_struct(type):
        return pa.struct([(one.name, _replaced(one.type, inner, new)) if one.name == first else one for one in type])
    if pa.types.is_map(type):
        return pa.map_(type.key_type, _replaced(type.item_type, inner, new))
    return pa.list_(_replaced(type.value_type, inner, new))


def values_at(row: Mapping[str, Any], path: FieldPath) -> list[Any]:
    """Returns the values that a row has at a path, without nulls."""
    found: list[Any] = [row]
    for part in path:
        if part == ITEMS:
            nested = [one.values() if isinstance(one, dict) else one for one in found if isinstance(one, dict | list)]
            found = [item for items in nested for item in items]
        else:
            found = [one.get(part) for one in found if isinstance(one, dict)]
    return [one for one in found if one is not None]
