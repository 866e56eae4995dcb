"""Derives the columns of a topic from its registered schema.

A field whose type the schema leaves open becomes a column of type JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from magnetar.client.schema import Schema
from magnetar.pipelines._model.protobuf_columns import ProtobufTypes
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BOOLEAN,
    DOUBLE,
    JSON,
    NESTING_MAX,
    VARCHAR,
    ValueType,
    merged,
    type_of,
)

PARTS_MAX = 10_000
"""Maximum number of schema nodes to inspect. The columns of any further nodes get the type JSON."""

_AVRO: Mapping[str, ValueType] = {
    "null": None,
    "boolean": BOOLEAN,
    "int": BIGINT,
    "long": BIGINT,
    "float": DOUBLE,
    "double": DOUBLE,
    "string": VARCHAR,
    "bytes": VARCHAR,
    "fixed": VARCHAR,
    "enum": VARCHAR,
    "map": JSON,
}
_AVRO_LOGICAL = {
    "int-date": "DATE",
    "long-timestamp-millis": "TIMESTAMP",
    "long-timestamp-micros": "TIMESTAMP",
    "long-local-timestamp-millis": "TIMESTAMP",
    "long-local-timestamp-micros": "TIMESTAMP",
    "int-time-millis": VARCHAR,
    "long-time-micros": VARCHAR,
}
DIGITS_MAX = 38
"""Maximum precision of DuckDB's DECIMAL type. Decimals with more digits become text."""

_JSON: Mapping[str, ValueType] = {
    "null": None,
    "boolean": BOOLEAN,
    "integer": BIGINT,
    "number": DOUBLE,
    "string": VARCHAR,
    "object": JSON,
    "array": [JSON],
}
_JSON_FORMATS = {"date-time": "TIMESTAMP", "date": "DATE"}


def columns_in(schema: Schema, named: Mapping[str, Schema]) -> Mapping[str, ValueType]:
    """Returns the type of each column, or an empty mapping if the schema does not define columns.

    Args:
        named: The schemas that this schema refers to.
    """
    found: ValueType = None
    if schema.type == "AVRO":
        found = _AvroTypes(named).of(json.loads(schema.text))
    if schema.type == "JSON":
        found = _JsonTypes(named).of(json.loads(schema.text))
    if schema.type == "PROTOBUF":
        found = ProtobufTypes(named, PARTS_MAX).of(schema)
    return found if isinstance(found, dict) else {}


class _Types:
    def __init__(self, named: Mapping[str, Schema]) -> None:
        self._named = {name: json.loads(schema.text) for name, schema in named.items()}
        self._parts = 0

    def _is_end(self, depth: int) -> bool:
        """Counts a node and returns whether to stop descending. The limits are needed for recursive schemas."""
        self._parts += 1
        return depth > NESTING_MAX or self._parts > PARTS_MAX


class _AvroTypes(_Types):
    def __init__(self, named: Mapping[str, Schema]) -> None:
        super().__init__(named)
        self._known: dict[str, Any] = {}
        """Definitions by full name."""

    def of(self, schema: Any) -> ValueType:
        for one in self._named.values():
            self._learn(one, "")
        self._learn(schema, "")
        return self._type(schema, "", 0)

    def _learn(self, schema: Any, namespace: str) -> None:
        """Collects the names that a schema defines, so that forward references can be resolved."""
        if isinstance(schema, list):
            for one in schema:
                self._learn(one, namespace)
        elif isinstance(schema, dict):
            if "name" in schema:
                name, namespace = _full_name(schema, namespace)
                self._known[name] = schema
            for one in [*(field["type"] for field in schema.get("fields", ())), *map(schema.get, _INNER)]:
                self._learn(one, namespace)

    def _type(self, schema: Any, namespace: str, depth: int) -> ValueType:
        if self._is_end(depth):
            return JSON
        if isinstance(schema, list):
            found: ValueType = None
            for one in schema:
                found = merged(found, self._type(one, namespace, depth))
            return found
        if isinstance(schema, str):
            if schema in _AVRO:
                return _AVRO[schema]
            known = self._known.get(f"{namespace}.{schema}" if namespace and "." not in schema else schema)
            return JSON if known is None else self._type(known, namespace, depth)
        kind, logical = schema["type"], schema.get("logicalType")
        if kind == "record":
            _, namespace = _full_name(schema, namespace)
            return {field["name"]: self._type(field["type"], namespace, depth + 1) for field in schema["fields"]}
        if kind == "array":
            return [self._type(schema["items"], namespace, depth + 1)]
        if logical == "decimal" and kind in ("bytes", "fixed"):
            digits = schema["precision"]
            return f"DECIMAL({digits},{schema.get('scale', 0)})" if digits <= DIGITS_MAX else VARCHAR
        return _AVRO_LOGICAL.get(f"{kind}-{logical}") or self._type(kind, namespace, depth)


_INNER = ("type", "items", "values")


def _full_name(schema: Mapping[str, Any], namespace: str) -> tuple[str, str]:
    """Returns the full name of a definition, and the namespace for the definitions nested in it."""
    name = schema["name"]
    if "." not in name and (namespace := schema.get("namespace", namespace)):
        name = f"{namespace}.{name}"
    return name, name.rpartition(".")[0]


class _JsonTypes(_Types):
    def of(self, schema: Any) -> ValueType:
        return self._type(schema, schema, 0)

    def _type(self, schema: Any, document: Any, depth: int) -> ValueType:
        """Returns the type of a schema. References without a name are resolved in `document`."""
        if self._is_end(depth) or not isinstance(schema, dict):
            return JSON
        if "$ref" in schema:
            return self._type(*self._referred(schema["$ref"], document), depth + 1)
        if isinstance(parts := schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf"), list):
            found = self._own(schema, document, depth) if "properties" in schema else None
            for part in parts:
                found = merged(found, self._type(part, document, depth))
            return found
        return self._own(schema, document, depth)

    def _own(self, schema: Mapping[str, Any], document: Any, depth: int) -> ValueType:
        if properties := schema.get("properties"):
            return {name: self._type(one, document, depth + 1) for name, one in properties.items()}
        if isinstance(schema.get("items"), dict):
            return [self._type(schema["items"], document, depth + 1)]
        found: ValueType = None
        if "type" not in schema:
            for value in schema.get("enum", [schema["const"]] if "const" in schema else []):
                found = merged(found, type_of(value, NESTING_MAX))
            return found or JSON
        kinds = schema["type"]
        for kind in kinds if isinstance(kinds, list) else [kinds]:
            one = _JSON_FORMATS.get(schema.get("format", "")) if kind == "string" else None
            found = merged(found, one or _JSON.get(kind, JSON))
        return found

    def _referred(self, reference: str, document: Any) -> tuple[Any, Any]:
        """Resolves a reference. Returns the schema and the document that contains it."""
        name, _, pointer = reference.partition("#")
        document = self._named.get(name) if name else document
        found = document
        for part in filter(None, pointer.split("/")):
            key = part.replace("~1", "/").replace("~0", "~")
            found = found.get(key) if isinstance(found, dict) else None
        return found, document
