"""Infers the types of JSON values and maps them to DuckDB type names.

Pure: this module does no I/O.
"""

from __future__ import annotations

from typing import Any

import duckdb

COLUMNS_MAX = 1000
NESTING_MAX = 8
"""Values that are nested more deeply get the type JSON."""

BIGINT, DOUBLE, VARCHAR, BOOLEAN, JSON, TIMESTAMP = "BIGINT", "DOUBLE", "VARCHAR", "BOOLEAN", "JSON", "TIMESTAMP"

ValueType = str | list[Any] | dict[str, Any] | None
"""A type name, a list holding the item type, a dict of field types, or None if only nulls were seen."""


def type_of(value: object, depth: int) -> ValueType:
    match value:
        case None:
            return None
        case bool():
            return BOOLEAN
        case int():
            return BIGINT if -(1 << 63) <= value < 1 << 63 else JSON
        case float():
            return DOUBLE
        case str():
            return VARCHAR
    if depth == NESTING_MAX:
        return JSON
    if isinstance(value, dict):
        return {name: type_of(one, depth + 1) for name, one in value.items()}
    assert isinstance(value, list)
    items: ValueType = None
    for one in value:
        items = merged(items, type_of(one, depth + 1))
    return [items]


def merged(one: ValueType, other: ValueType) -> ValueType:
    """Returns a type that can hold the values of both types."""
    if one == other or other is None:
        return one
    if one is None:
        return other
    if isinstance(one, dict) and isinstance(other, dict):
        return {**one, **{name: merged(one.get(name), type) for name, type in other.items()}}
    if isinstance(one, list) and isinstance(other, list):
        return [merged(one[0], other[0])]
    return DOUBLE if {str(one), str(other)} == {BIGINT, DOUBLE} else JSON


def text_of(type: ValueType) -> str:
    """Returns DuckDB's name for a type."""
    if isinstance(type, list):
        return f"{text_of(type[0])}[]"
    if isinstance(type, dict):
        names = {name.lower() for name in type}
        if not type or len(names) < len(type) or "" in names or len(type) > COLUMNS_MAX:
            return JSON
        fields = [f"{quoted(name)} {text_of(one)}" for name, one in type.items()]
        return str(duckdb.type(f"STRUCT({', '.join(fields)})"))
    return type or JSON


def quoted(name: str) -> str:
    """Quotes a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'
