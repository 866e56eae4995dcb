"""Converts the defaults in a reader's Avro schema to the values that a consumer gets for fields of the same types.

fastavro does not apply logical types to defaults, so a date would be a number in the messages that lack its field.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

_WRONG_DEFAULT = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


def with_converted_defaults(schema: Any, named: Mapping[str, Any], readers: Mapping[str, Any]) -> Any:
    """Returns a copy of a schema that fastavro has parsed, or the schema itself if no default needs a conversion.

    Args:
        named: The named types that fastavro found while parsing.
        readers: fastavro's readers for logical types.
    """
    (found, copied), has_changed = deepcopy((schema, named)), False
    for field in (field for one in copied.values() for field in one.get("fields", ()) if "default" in field):
        with suppress(*_WRONG_DEFAULT):
            value = _value(field["type"], field["default"], named, readers)
            has_changed |= value != field["default"]
            field["default"] = value
    for one in found if isinstance(found, list) else [found]:
        if isinstance(one, dict):  # Otherwise, fastavro would parse the schema again and reject the new defaults.
            one.update({"__fastavro_parsed": True, "__named_schemas": copied})
    return found if has_changed else schema


def _value(schema: Any, default: Any, named: Mapping[str, Any], readers: Mapping[str, Any]) -> Any:
    if default is None:
        return None
    if isinstance(schema, list):
        return _value(next((one for one in schema if one != "null"), "null"), default, named, readers)
    schema = named.get(schema, {"type": schema}) if isinstance(schema, str) else schema
    match schema["type"]:
        case "record" | "error":
            given = ((field, default.get(field["name"], field.get("default"))) for field in schema["fields"])
            return {field["name"]: _value(field["type"], one, named, readers) for field, one in given}
        case "array":
            return [_value(schema["items"], one, named, readers) for one in default]
        case "map":
            return {key: _value(schema["values"], one, named, readers) for key, one in default.items()}
        case "bytes" | "fixed":
            default = default.encode("latin-1")
    read = readers.get(f"{schema['type']}-{schema.get('logicalType')}")
    return default if read is None else read(default, schema, None)
