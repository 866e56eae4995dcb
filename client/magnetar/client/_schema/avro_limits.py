"""What an Avro payload can cost its reader, by the schema with which it was written. Pure.

fastavro's compiled reader limits neither the depth of values nor the length of arrays: with some schemas, a small
payload would end the process or fill its memory. And a decimal number of a megabyte would take minutes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

DEPTH_MAX = 200
"""Levels of a value that the compiled reader gets."""

DECIMAL = "magnetar-decimal"
DECIMAL_BYTES_MAX = 4096
"""Bytes of a decimal number: nearly 10,000 digits."""


def with_limits(text: str, readers: dict[str, Any]) -> Any:
    """A schema for fastavro. Its decimal numbers are read by a function of this module, which `readers` get, too."""
    for kind in ("bytes", "fixed"):
        readers.setdefault(f"{kind}-{DECIMAL}", _limited(readers[f"{kind}-decimal"]))
    return json.loads(text, object_hook=_renamed)


def _renamed(part: dict[str, Any]) -> dict[str, Any]:
    is_decimal = part.get("logicalType") == "decimal" and part.get("type") in ("bytes", "fixed")
    return {**part, "logicalType": DECIMAL} if is_decimal else part


def _limited(read: Any) -> Any:
    def read_short(data: bytes, *schemas: Any) -> Any:
        if len(data) > DECIMAL_BYTES_MAX:
            raise ValueError(f"a decimal number has more than {DECIMAL_BYTES_MAX} bytes")
        return read(data, *schemas)

    return read_short


def is_deep(schema: Any, named: Mapping[str, Any]) -> bool:
    """Whether its values can have more than DEPTH_MAX levels. `schema`, `named`: as fastavro has parsed them.

    Raises ValueError if an array can have any number of items in a payload of any size.
    """
    try:
        return _Look(named).at(schema)[0] > DEPTH_MAX
    except RecursionError:
        return True


class _Look:
    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._known: dict[str, tuple[float, bool]] = {}

    def at(self, schema: Any) -> tuple[float, bool]:
        """The levels of the deepest value, and whether values have no bytes."""
        if isinstance(schema, str):
            return self.at(self._named[schema]) if schema in self._named else (1, schema == "null")
        if isinstance(schema, list):
            return 1 + max((self.at(branch)[0] for branch in schema), default=0), False
        kind = schema["type"]
        if kind == "array":
            depth, is_empty = self.at(schema["items"])
            if is_empty:
                raise ValueError("its schema has an array of items without bytes, which could have any length")
            return 1 + depth, False
        if kind == "map":
            return 1 + self.at(schema["values"])[0], False
        if kind == "fixed":
            return 1, schema["size"] == 0
        if kind not in ("record", "error"):
            return (1, False) if kind == "enum" else self.at(kind)
        name = schema["name"]
        if name not in self._known:
            self._known[name] = math.inf, False  # What it is inside of itself.
            fields = [self.at(field["type"]) for field in schema["fields"]]
            self._known[name] = 1 + max((depth for depth, _ in fields), default=0), all(empty for _, empty in fields)
        return self._known[name]
