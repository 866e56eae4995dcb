"""Matches fields to columns across the versions of a schema. This module must work without pyarrow."""

from collections.abc import Collection
from typing import Any


def respelled(row: dict[str, Any], columns: Collection[str], defined: Collection[str]) -> dict[str, Any]:
    """Gives a field the name of its column if a version of the schema has changed only the case of that name."""
    missing = {name.lower(): name for name in columns if name not in row}
    found = {}
    for name, value in row.items():
        column = name if name in columns else missing.pop(name.lower(), name)
        found[name if name in defined and column in defined else column] = value
    return found
