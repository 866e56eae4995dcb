"""Converts the defaults in a reader's Avro schema to the values that a consumer gets for fields of the same types.

fastavro does not apply logical types to defaults, so a date would be a number in the messages that lack its field.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from typing import Any

_WRONG_DEFAULT = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


def default_of(field: Mapping[str, Any], named: Mapping[str, Any], readers: Mapping[str, Any]) -> Any:
    """Returns the value of a field's default, or the default as it is written if it does not fit the field's type.

    Args:
        named: The named types that fastavro found while parsing.
        readers: fastavro's readers for logical types.
    """
    try:
        return _value(field["type"], field["default"], named, readers)
    except _WRONG_DEFAULT:
        return field["default"]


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
        case "float" | "double" if type(default) is int or default in ("NaN", "Infinity", "-Infinity"):
            return float(default)
        case "bytes" | "fixed":
            default = default.encode("latin-1")
    read = readers.get(f"{schema['type']}-{schema.get('logicalType')}")
    return default if read is None else read(default, schema, None)
