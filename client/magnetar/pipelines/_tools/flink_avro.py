"""Defines Flink's columns for a topic of Avro messages, and the schema with which Flink reads them.

Flink needs a reader's schema to apply defaults and aliases and to read enums, and requires the columns to match it
exactly. Flink would take microseconds for milliseconds, so such a field is read as a number under another name, and its
column is computed.

Pure: this module does no I/O.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from magnetar.client import InvalidArgument, Schema
from magnetar.client._tooling.schemas import parse_avro, schema_library
from magnetar.pipelines._model.value_types import DIGITS_MAX, NESTING_MAX
from magnetar.pipelines._tools.engine_columns import quoted
from magnetar.pipelines._tools.flink_json import event_time, in_utc

_PLAIN = {
    "boolean": ("BOOLEAN", "boolean"),
    "int": ("BIGINT", "long"),
    "long": ("BIGINT", "long"),
    "float": ("DOUBLE", "double"),
    "double": ("DOUBLE", "double"),
    "string": ("STRING", "string"),
    "bytes": ("BYTES", "bytes"),
}
_MILLIS = "TIMESTAMP(3)", {"type": "long", "logicalType": "timestamp-millis"}
_LOGICAL = {
    "int-date": ("DATE", {"type": "int", "logicalType": "date"}),
    "long-timestamp-millis": _MILLIS,
    "long-local-timestamp-millis": _MILLIS,
}
"""Like `_PLAIN`, this has the type of the column and the type in the reader's schema."""

_COMPUTED = ("timestamp-micros", "local-timestamp-micros", "time-micros", "time-millis")


class AvroColumns:
    """Translates the newest schema of a topic, which comes with the schemas that it refers to."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        self._named: dict[str, Any] = {}
        for one in (*named.values(), schema):
            self._schema = parse_avro(schema_library("fastavro"), json.loads(one.text), self._named)
        self._defined: dict[str, str] = {}
        """The column type for each named type that the reader's schema has defined so far."""

    def columns(self, time: str | None) -> tuple[list[str], Any]:
        """Returns the column definitions and the reader's schema. Raises InvalidArgument."""
        if not isinstance(self._schema, dict) or self._schema["type"] != "record":
            raise _unreadable("a schema that is not a record", [])
        columns, fields = [], []
        for field in self._schema["fields"]:
            name, logical = field["name"], _logical_type(field["type"])
            type, read = self._type(field["type"], [name])
            if logical in _COMPUTED or name == time:
                field = {**field, "name": f"_raw_{name}", "aliases": [name, *field.get("aliases", ())]}
                value = _time_value(quoted(field["name"]), logical)
                columns.append(f"{quoted(name)} AS {event_time(value) if name == time else value}")
            columns.append(f"{quoted(field['name'])} {type}")
            fields.append({**field, "type": read})
        return columns, _definition(self._schema) | {"fields": fields}

    def _type(self, schema: Any, path: Sequence[str]) -> tuple[str, Any]:
        """Returns the type of a column or nested field, and its type in the reader's schema."""
        branches = schema if isinstance(schema, list) else [schema]
        if len(values := [one for one in branches if one != "null"]) != 1:
            raise _unreadable("a union of several types", path)
        type, read = self._value_type(values[0], path)
        if "null" in branches:
            return type, [one if one == "null" else read for one in branches]
        return f"{type} NOT NULL", read

    def _value_type(self, schema: Any, path: Sequence[str]) -> tuple[str, Any]:
        schema = self._named.get(schema, {"type": schema}) if isinstance(schema, str) else schema
        if len(path) > NESTING_MAX:
            raise _unreadable("a recursive or deeply nested type", path)
        if (name := schema.get("name")) in self._defined:
            return self._defined[name], name
        found = self._new_type(schema, path)
        if name is not None:
            self._defined[name] = found[0]
        return found

    def _new_type(self, schema: Mapping[str, Any], path: Sequence[str]) -> tuple[str, Any]:
        kind, logical = schema["type"], schema.get("logicalType")
        if (logical in _COMPUTED and len(path) > 1) or logical == "duration" or schema.get("precision", 0) > DIGITS_MAX:
            raise _unreadable(f"this {logical}", path)
        if logical == "decimal":
            return f"DECIMAL({schema['precision']}, {schema.get('scale', 0)})", _definition(schema)
        match kind:
            case "record":
                found = [(one, *self._type(one["type"], [*path, one["name"]])) for one in schema["fields"]]
                listed = ", ".join(f"{quoted(one['name'])} {type}" for one, type, _ in found)
                fields = [{**one, "type": read} for one, _, read in found]
                return f"ROW<{listed}>", _definition(schema) | {"fields": fields}
            case "array":
                type, read = self._type(schema["items"], [*path, "items"])
                return f"ARRAY<{type}>", {"type": kind, "items": read}
            case "map":
                type, read = self._type(schema["values"], [*path, "values"])
                return f"MAP<STRING NOT NULL, {type}>", {"type": kind, "values": read}
            case "enum" | "fixed":
                return "STRING" if kind == "enum" else f"VARBINARY({schema['size']})", _definition(schema)
        if kind not in _PLAIN:
            raise _unreadable(f"the type {kind}", path)
        return _LOGICAL.get(f"{kind}-{logical}") or _PLAIN[kind]


def _definition(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a definition without the entries that fastavro has added."""
    return {key: value for key, value in schema.items() if not key.startswith("__")}


def _logical_type(schema: Any) -> str:
    branches = schema if isinstance(schema, list) else [schema]
    return next((str(one.get("logicalType", "")) for one in branches if isinstance(one, dict)), "")


def _time_value(column: str, logical: str) -> str:
    """Returns the expression for a timestamp in UTC, or for the text of a time of day."""
    if logical not in _COMPUTED:
        return column if "timestamp" in logical else in_utc(column)
    number = f"({column} * 1000)" if logical == "time-millis" else column
    fraction = f"MOD(MOD({number}, 1000000) + 1000000, 1000000)"
    seconds = f"(({number} - {fraction}) / 1000000)"
    day = f"TIMESTAMPADD(DAY, CAST({seconds} / 86400 AS INT), TIMESTAMP '1970-01-01 00:00:00')"
    whole = f"CAST(TIMESTAMPADD(SECOND, CAST(MOD({seconds}, 86400) AS INT), {day}) AS STRING)"
    text = f"SUBSTRING({whole}, 1, 19) || '.' || LPAD(CAST({fraction} AS STRING), 6, '0')"
    if "timestamp" in logical:
        return f"CAST({text} AS TIMESTAMP(6))"
    return f"REPLACE(SUBSTRING({text}, 12), '.000000', '')"


def _unreadable(what: str, path: Sequence[str]) -> InvalidArgument:
    return InvalidArgument(
        f"Flink cannot read {what} from Avro exactly: copy the topic to a topic of JSON with a pipeline "
        f"(field=`{'.'.join(path)}`)"
    )
