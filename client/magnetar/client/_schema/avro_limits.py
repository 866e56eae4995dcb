"""Limits the resources that decoding an Avro payload can use, based on the writer's schema.

fastavro's compiled reader limits neither the nesting depth of values nor the length of arrays. With some schemas, a
small payload could crash the process or exhaust its memory. A one-megabyte decimal number would take minutes to decode.

Pure: this module does no I/O.
"""

import json
import math
from collections.abc import Mapping
from typing import Any

from magnetar.client._schema.avro_duration import read_duration

DEPTH_MAX = 200
"""The maximum nesting depth for which the compiled reader is used."""

DURATION = "magnetar-duration"
DECIMAL = "magnetar-decimal"
DECIMAL_BYTES_MAX = 4096
"""The maximum size of a decimal number, which allows nearly 10,000 digits."""


def with_limits(text: str, readers: dict[str, Any]) -> Any:
    """Returns a fastavro schema with size-limited decimals and exact durations, and adds their readers to `readers`."""
    for kind in ("bytes", "fixed"):
        readers.setdefault(f"{kind}-{DECIMAL}", _limited(readers[f"{kind}-decimal"]))
    if "fixed-duration" in readers:  # With older versions of fastavro, programs get the 12 bytes.
        readers.setdefault(f"fixed-{DURATION}", read_duration)
    return json.loads(text, object_hook=_renamed)


def _renamed(part: dict[str, Any]) -> dict[str, Any]:
    if part.get("logicalType") == "duration" and part.get("type") == "fixed":
        return {**part, "logicalType": DURATION}
    is_decimal = part.get("logicalType") == "decimal" and part.get("type") in ("bytes", "fixed")
    return {**part, "logicalType": DECIMAL} if is_decimal else part


def _limited(read: Any) -> Any:
    def read_short(data: bytes, writer: Mapping[str, Any], *others: Any) -> Any:
        if len(data) > DECIMAL_BYTES_MAX:
            raise ValueError(f"a decimal number has more than {DECIMAL_BYTES_MAX} bytes")
        # fastavro rounds to the declared precision, but some writers exceed that precision. A byte holds fewer than
        # three decimal digits, so a precision of three digits per byte prevents any rounding.
        return read(data, {**writer, "precision": 3 * len(data) + 1}, *others)

    return read_short


def is_deep(schema: Any, named: Mapping[str, Any]) -> bool:
    """Returns whether values can nest deeper than DEPTH_MAX. `schema` and `named` are as parsed by fastavro.

    Raises:
        ValueError: The schema has an array of zero-byte items, so a payload of any size could hold any number of items.
    """
    try:
        return _Depths(named).at(schema)[0] > DEPTH_MAX
    except RecursionError:
        return True


class _Depths:
    def __init__(self, named: Mapping[str, Any]) -> None:
        self._named = named
        self._known: dict[str, tuple[float, bool]] = {}

    def at(self, schema: Any) -> tuple[float, bool]:
        """Returns the schema's maximum nesting depth, and whether its values are encoded in zero bytes."""
        if isinstance(schema, str):
            return self.at(self._named[schema]) if schema in self._named else (1, schema == "null")
        if isinstance(schema, list):
            return 1 + max((self.at(branch)[0] for branch in schema), default=0), False
        kind = schema["type"]
        if kind == "array":
            depth, is_empty = self.at(schema["items"])
            if is_empty:
                raise ValueError("the schema has an array of zero-byte items, which could have any length")
            return 1 + depth, False
        if kind == "map":
            return 1 + self.at(schema["values"])[0], False
        if kind == "fixed":
            return 1, schema["size"] == 0
        if kind not in ("record", "error"):
            return (1, False) if kind == "enum" else self.at(kind)
        name = schema["name"]
        if name not in self._known:
            # Store a provisional result, which is used if the record contains itself.
            self._known[name] = math.inf, False
            fields = [self.at(field["type"]) for field in schema["fields"]]
            self._known[name] = 1 + max((depth for depth, _ in fields), default=0), all(empty for _, empty in fields)
        return self._known[name]
