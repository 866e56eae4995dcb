"""Types of JSON values, and names of types in DuckDB. Pure."""

from __future__ import annotations

from typing import Any

import duckdb

COLUMNS_MAX = 1000
NESTING_MAX = 8
"""What is nested deeper is a column of type JSON."""

BIGINT, DOUBLE, VARCHAR, BOOLEAN, JSON, TIMESTAMP = "BIGINT", "DOUBLE", "VARCHAR", "BOOLEAN", "JSON", "TIMESTAMP"

ValueType = str | list[Any] | dict[str, Any] | None
"""Name of a type; [type of the items]; {name: type}; None: there were only nulls."""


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
    """A type for the values of both."""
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
    """As DuckDB writes it."""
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
    """A name as SQL has it."""
    return '"' + name.replace('"', '""') + '"'
