"""Derives the columns, defaults and aliases of a topic from its registered schema.

A field whose type the schema leaves open becomes a column of type JSON.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from magnetar.client._tooling.schemas import read_duration
from magnetar.client.schema import DECIMAL_TITLE, Schema
from magnetar.pipelines._model.evolution.mirrored import ENDED, TABLE
from magnetar.pipelines._model.protobuf_columns import ProtobufTypes
from magnetar.pipelines._model.topic_schema import NO_RULES, NO_SCHEMA, Shape, TopicSchema
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BLOB,
    BOOLEAN,
    DATE,
    DIGITS_MAX,
    DOUBLE,
    JSON,
    NESTING_MAX,
    NULL,
    OPEN_DECIMAL,
    TIME_OF_DAY,
    TIMESTAMP,
    TIMESTAMPTZ,
    UUID,
    VARCHAR,
    ValueType,
    merged,
    scalar_type,
    struct_of,
)

PARTS_MAX = 10_000
"""Maximum number of schema nodes to inspect. The columns of any further nodes get the type JSON."""

_AVRO: Mapping[str, ValueType] = {
    "null": NULL,
    "boolean": BOOLEAN,
    "int": BIGINT,
    "long": BIGINT,
    "float": DOUBLE,
    "double": DOUBLE,
    "string": VARCHAR,
    "bytes": BLOB,
    "fixed": BLOB,
    "enum": VARCHAR,
}
_AVRO_LOGICAL: Mapping[str, ValueType] = {
    "int-date": DATE,
    "long-timestamp-millis": TIMESTAMPTZ,
    "long-timestamp-micros": TIMESTAMPTZ,
    "long-local-timestamp-millis": TIMESTAMP,
    "long-local-timestamp-micros": TIMESTAMP,
    "int-time-millis": TIME_OF_DAY,
    "long-time-micros": TIME_OF_DAY,
    "string-uuid": UUID,
}
_JSON: Mapping[str, ValueType] = {
    "null": NULL,
    "boolean": BOOLEAN,
    "integer": BIGINT,
    "number": DOUBLE,
    "string": VARCHAR,
    "array": pa.list_(JSON),
}
_JSON_FORMATS: Mapping[str, ValueType] = {"date-time": TIMESTAMPTZ, "date": DATE, "uuid": UUID, "decimal": OPEN_DECIMAL}
"""The column types of JSON Schema formats.

The format `time` is missing because its values may have a UTC offset, which the type TIME cannot hold.
"""

_PYDANTIC_DECIMAL = "^(?!^[-+.]*$)[+-]?0*"
"""The beginning of the pattern that Pydantic 2.12 generates for the text of a Decimal."""


class _Part(NamedTuple):
    """A node of a schema.

    Attributes:
        fields: The types of a record's fields. They are known even if the record's own type is JSON.
    """

    type: ValueType
    shape: Shape = NO_RULES
    fields: Mapping[str, ValueType] = {}


def columns_in(schema: Schema, named: Mapping[str, Schema]) -> TopicSchema:
    """Returns the columns of a schema. `named` has the schemas that it refers to."""
    if schema.type == "PROTOBUF":
        return ProtobufTypes(named, PARTS_MAX).of(schema)
    if schema.type not in ("AVRO", "JSON"):
        return NO_SCHEMA
    document = json.loads(schema.text)
    found = (_AvroTypes if schema.type == "AVRO" else _JsonTypes)(named).of(document)
    ended = str(document.get(ENDED, "")) if found.shape.source_type == TABLE else ""
    return TopicSchema(found.fields, found.shape, ended=ended) if found.fields else NO_SCHEMA


def _record(fields: Mapping[str, _Part]) -> _Part:
    types = {name: one.type for name, one in fields.items()}
    return _Part(struct_of(types), Shape({name: one.shape for name, one in fields.items()}), types)


def _list(item: _Part) -> _Part:
    return _Part(pa.list_(item.type), Shape(items=item.shape))


def _map(item: _Part) -> _Part:
    return _Part(JSON if item.type == NULL else pa.map_(VARCHAR, item.type), Shape(items=item.shape))


def _union(parts: list[_Part]) -> _Part:
    """Merges alternatives. Their defaults are dropped, because a value does not show which alternative it is."""
    parts = [one for one in parts if one.type != NULL]
    if len(parts) == 1:
        return parts[0]
    if all(any(one.type == kind for one in parts) for kind in (BLOB, VARCHAR)):
        return _Part(JSON, Shape(is_bytes_or_text=True))
    type, fields = NULL, dict[str, ValueType]()
    for one in parts:
        type = merged(type, one.type)
        fields |= {name: merged(fields.get(name, NULL), field) for name, field in one.fields.items()}
    return _Part(type, _common([one.shape for one in parts]), fields if all(one.fields for one in parts) else {})


def _common(shapes: list[Shape]) -> Shape:
    """Merges the rules of a union's alternatives.

    A string is converted to another type, such as a date, only if all alternatives that have the field agree on that
    type.
    """
    names = dict.fromkeys(name for one in shapes for name in one.fields)
    items = [one.items for one in shapes if one.items is not None]
    if items:
        return Shape(items=_common(items)) if len(items) == len(shapes) else NO_RULES
    if names and all(one.fields for one in shapes):
        return Shape({name: _common([one.fields[name] for one in shapes if name in one.fields]) for name in names})
    if any(one.is_bytes_or_text for one in shapes):
        return Shape(is_bytes_or_text=True)
    if any(one.may_be_decimal for one in shapes):
        return Shape(may_be_decimal=True)
    if source_type := max((one.source_type for one in shapes), default=""):
        return Shape(source_type=source_type)
    texts = {one.text for one in shapes}
    return Shape(text=texts.pop()) if len(texts) == 1 else NO_RULES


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

    def of(self, schema: Any) -> _Part:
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

    def _type(self, schema: Any, namespace: str, depth: int) -> _Part:
        if self._is_end(depth):
            return _Part(JSON)
        if isinstance(schema, list):
            return _union([self._type(one, namespace, depth) for one in schema])
        if isinstance(schema, str):
            if schema in _AVRO:
                return _Part(_AVRO[schema])
            known = self._definition(schema, namespace)
            return _Part(JSON) if known is None else self._type(known, namespace, depth)
        kind, logical = schema["type"], schema.get("logicalType")
        if kind == "record":
            _, namespace = _full_name(schema, namespace)
            return _record({field["name"]: self._field(field, namespace, depth + 1) for field in schema["fields"]})
        if kind == "array":
            return _list(self._type(schema["items"], namespace, depth + 1))
        if kind == "map":
            return _map(self._type(schema["values"], namespace, depth + 1))
        if logical == "decimal" and kind in ("bytes", "fixed"):
            digits, scale = schema.get("precision", 0), schema.get("scale", 0)
            if 0 <= scale <= digits <= DIGITS_MAX and digits:
                return _Part(pa.decimal128(digits, scale))
            return _Part(VARCHAR, Shape(source_type=f"decimal({digits},{scale})"))
        if (kind, logical) == ("fixed", "duration"):
            return _Part(VARCHAR, Shape(source_type="duration"))
        if f"{kind}-{logical}" in _AVRO_LOGICAL:
            return _Part(_AVRO_LOGICAL[f"{kind}-{logical}"])
        return self._type(kind, namespace, depth)

    def _definition(self, name: str, namespace: str) -> Any:
        return self._known.get(f"{namespace}.{name}" if namespace and "." not in name else name)

    def _field(self, field: Mapping[str, Any], namespace: str, depth: int) -> _Part:
        part, default = self._type(field["type"], namespace, depth), tuple[Any, ...]()
        if "default" in field:
            with suppress(*_WRONG_DEFAULT):  # Some libraries allow a default of the wrong type.
                default = (self._default(field["type"], field["default"], namespace),)
        return part._replace(shape=part.shape._replace(aliases=tuple(field.get("aliases", ())), default=default))

    def _default(self, schema: Any, value: Any, namespace: str) -> Any:
        """Converts a default from its form in the schema to the value that a consumer gets."""
        if value is None:
            return None
        if isinstance(schema, list):
            return self._default(next(one for one in schema if one != "null"), value, namespace)
        if isinstance(schema, str):
            schema = self._definition(schema, namespace) or {"type": schema}
        match schema["type"]:
            case "record":
                inner = _full_name(schema, namespace)[1]
                given = [(field, value.get(field["name"], field.get("default"))) for field in schema["fields"]]
                return {field["name"]: self._default(field["type"], one, inner) for field, one in given}
            case "array":
                return [self._default(schema["items"], one, namespace) for one in value]
            case "map":
                return {key: self._default(schema["values"], one, namespace) for key, one in value.items()}
        return _scalar_default(schema, value)


_WRONG_DEFAULT = (ArithmeticError, AttributeError, RecursionError, StopIteration, TypeError, ValueError)


def _scalar_default(schema: Mapping[str, Any], value: Any) -> Any:
    kind, logical = schema["type"], schema.get("logicalType", "")
    if kind in ("bytes", "fixed"):
        data = value.encode("latin-1")
        if logical == "decimal":
            return Decimal(f"{int.from_bytes(data, signed=True)}e-{schema.get('scale', 0)}")
        return read_duration(data) if (kind, logical) == ("fixed", "duration") else data
    type = _AVRO_LOGICAL.get(f"{kind}-{logical}", NULL)
    if type == DATE:
        return date(1970, 1, 1) + timedelta(days=value)
    if type in (TIMESTAMP, TIMESTAMPTZ, TIME_OF_DAY):
        since = timedelta(microseconds=value * (1000 if logical.endswith("millis") else 1))
        found = datetime(1970, 1, 1, tzinfo=UTC if type == TIMESTAMPTZ else None) + since
        return found.time() if type == TIME_OF_DAY else found
    return float(value) if kind in ("float", "double") else value


_INNER = ("type", "items", "values")


def _full_name(schema: Mapping[str, Any], namespace: str) -> tuple[str, str]:
    """Returns the full name of a definition, and the namespace for the definitions nested in it."""
    name = schema["name"]
    if "." not in name and (namespace := schema.get("namespace", namespace)):
        name = f"{namespace}.{name}"
    return name, name.rpartition(".")[0]


def _is_decimal(union: Mapping[str, Any]) -> bool:
    """Returns whether "a number or a string" is certain to describe a Decimal, and not a union such as `float | str`.

    `Schema.of` gives the string a title, and some versions of Pydantic give it a pattern.
    """
    return any(
        one.get("title") == DECIMAL_TITLE or str(one.get("pattern")).startswith(_PYDANTIC_DECIMAL)
        for one in union.get("anyOf", ())
        if one.get("type") == "string"
    )


def _with_sql_type(part: _Part, name: object) -> _Part:
    """Applies the keyword `sqlType`, with which a JSON Schema names a type that JSON Schema cannot express."""
    if decimal := re.fullmatch(r"DECIMAL\(([1-9][0-9]?),([0-9]{1,2})\)", str(name)):
        digits, scale = map(int, decimal.groups())
        return _Part(pa.decimal128(digits, scale), Shape(text="decimal")) if scale <= digits <= DIGITS_MAX else part
    return _SQL_TYPES.get(str(name), part)


_SQL_TYPES = {
    "DOUBLE": _Part(DOUBLE),
    "BLOB": _Part(BLOB, Shape(is_hex=True)),
    "TIME": _Part(TIME_OF_DAY, Shape(text="time")),
    "TIMESTAMP": _Part(TIMESTAMP, Shape(text="date-time")),
}


class _JsonTypes(_Types):
    def of(self, schema: Any) -> _Part:
        found = self._type(schema, schema, 0)
        is_table = isinstance(schema, dict) and schema.get("sourceType") == TABLE
        return found._replace(shape=found.shape._replace(source_type=TABLE)) if is_table else found

    def _type(self, schema: Any, document: Any, depth: int) -> _Part:
        """Describes a schema. References without a name are resolved in `document`."""
        if self._is_end(depth) or not isinstance(schema, dict):
            return _Part(JSON)
        if "$ref" in schema:
            return self._type(*self._referred(schema["$ref"], document), depth + 1)
        parts = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf")
        if not isinstance(parts, list):
            return self._own(schema, document, depth)
        found = [self._type(part, document, depth) for part in parts]
        kinds = [one.type for one in found if one.type != NULL]
        if kinds == [DOUBLE, OPEN_DECIMAL] or (kinds == [DOUBLE, VARCHAR] and _is_decimal(schema)):
            return _Part(OPEN_DECIMAL, Shape(text="decimal"))
        if kinds == [DOUBLE, VARCHAR]:
            return _Part(JSON, Shape(may_be_decimal=True))
        return _union([self._own(schema, document, depth), *found] if "properties" in schema else found)

    def _own(self, schema: Mapping[str, Any], document: Any, depth: int) -> _Part:
        if properties := schema.get("properties"):
            return _record({name: self._property(one, document, depth + 1) for name, one in properties.items()})
        if isinstance(schema.get("items"), dict) and "prefixItems" not in schema:
            return _list(self._type(schema["items"], document, depth + 1))
        values = schema.get("additionalProperties")
        if isinstance(values, dict) and values and "patternProperties" not in schema:
            return _map(self._type(values, document, depth + 1))
        if "type" not in schema:
            allowed = schema.get("enum", [schema["const"]] if "const" in schema else [])
            found = _union([_Part(scalar_type(value)) for value in allowed if value is not None])
            return _Part(JSON) if found.type == NULL else found
        kinds, format = schema["type"], str(schema.get("format"))
        text = _Part(_JSON_FORMATS[format], Shape(text=format)) if format in _JSON_FORMATS else _Part(VARCHAR)
        if source_type := schema.get("sourceType", "duration" if format == "duration" else ""):
            text = text._replace(shape=text.shape._replace(source_type=str(source_type)))
        kinds = kinds if isinstance(kinds, list) else [kinds]
        found = _union([text if kind == "string" else _Part(_JSON.get(kind, JSON)) for kind in kinds])
        return _with_sql_type(found, schema.get("sqlType"))

    def _property(self, schema: Any, document: Any, depth: int) -> _Part:
        part = self._type(schema, document, depth)
        has_default = isinstance(schema, dict) and "default" in schema
        return part._replace(shape=part.shape._replace(default=(schema["default"],))) if has_default else part

    def _referred(self, reference: str, document: Any) -> tuple[Any, Any]:
        """Resolves a reference. Returns the schema and the document that contains it."""
        name, _, pointer = reference.partition("#")
        document = self._named.get(name) if name else document
        found = document
        for part in filter(None, pointer.split("/")):
            key = part.replace("~1", "/").replace("~0", "~")
            found = found.get(key) if isinstance(found, dict) else None
        return found, document
