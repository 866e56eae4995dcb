"""Derives the columns of Protobuf messages from their schema."""

from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
from google.protobuf.descriptor import FieldDescriptor

from magnetar.client._tooling.schemas import WRAPPERS, descriptor_of, is_map, is_nullable
from magnetar.client.schema import Schema
from magnetar.pipelines._model.topic_schema import NO_RULES, NO_SCHEMA, Shape, TopicSchema
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BLOB,
    BOOLEAN,
    DOUBLE,
    JSON,
    NESTING_MAX,
    TIMESTAMPTZ,
    UBIGINT,
    VARCHAR,
    ValueType,
    struct_of,
)

_KINDS: Mapping[int, ValueType] = {
    FieldDescriptor.CPPTYPE_BOOL: BOOLEAN,
    FieldDescriptor.CPPTYPE_DOUBLE: DOUBLE,
    FieldDescriptor.CPPTYPE_FLOAT: DOUBLE,
    FieldDescriptor.CPPTYPE_ENUM: VARCHAR,
    FieldDescriptor.CPPTYPE_STRING: VARCHAR,
    FieldDescriptor.CPPTYPE_UINT64: UBIGINT,
}
"""The column types of Protobuf field types. The field types that are not listed are integers or messages."""

_KNOWN: Mapping[str, ValueType] = {
    "google.protobuf.Timestamp": TIMESTAMPTZ,
    "google.protobuf.Duration": VARCHAR,
    "google.protobuf.FieldMask": VARCHAR,
    **dict.fromkeys((f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue")), JSON),
}


class ProtobufTypes:
    """Maps a Protobuf schema to column types. Fields beyond the first `parts_max` get the type JSON."""

    def __init__(self, named: Mapping[str, Schema], parts_max: int) -> None:
        self._named = named
        self._parts_left = parts_max

    def of(self, schema: Schema) -> TopicSchema:
        """Returns the columns of the schema's outermost message, which is the one that no other message uses.

        The result is empty if there are several such messages, or if the schema cannot be read.
        """
        try:
            messages = descriptor_of(schema, self._named).message_types_by_name.values()
        except ValueError:  # The schema imports a file that this program does not have.
            return NO_SCHEMA
        contained = {name for message in messages for name in _used_by(message) if name != message.full_name}
        outer = [message for message in messages if message.full_name not in contained]
        return self._fields(outer[0], 0) if len(outer) == 1 else NO_SCHEMA

    def _fields(self, message: Any, depth: int) -> TopicSchema:
        found = {field.name: self._field(field, depth + 1) for field in message.fields}
        shapes = {name: shape for name, (_, shape) in found.items()}
        return TopicSchema({name: type for name, (type, _) in found.items()}, Shape(shapes))

    def _field(self, field: Any, depth: int) -> tuple[ValueType, Shape]:
        self._parts_left -= 1
        if depth > NESTING_MAX or self._parts_left < 0:
            return JSON, NO_RULES
        if is_map(field):
            (key, _), (item, shape) = (self._value(one, depth) for one in field.message_type.fields)
            return pa.map_(key, item), Shape(items=shape, default=({},))
        type, shape = self._value(field, depth)
        if field.is_repeated:
            return pa.list_(type), Shape(items=shape, default=([],))
        if is_nullable(field):
            return type, shape
        default = field.default_value
        return type, Shape(default=(field.enum_type.values_by_number[default].name if field.enum_type else default,))

    def _value(self, field: Any, depth: int) -> tuple[ValueType, Shape]:
        message = field.message_type
        if message is None:
            return BLOB if field.type == FieldDescriptor.TYPE_BYTES else _KINDS.get(field.cpp_type, BIGINT), NO_RULES
        if message.full_name in WRAPPERS:
            return self._value(message.fields_by_name["value"], depth)
        if message.full_name in _KNOWN:
            return _KNOWN[message.full_name], Shape(source_type="duration" if message.name == "Duration" else "")
        found = self._fields(message, depth)
        return struct_of(found.types), found.shape


def _used_by(message: Any) -> Iterator[str]:
    """Yields the full names of the message types that a message or its nested definitions use in fields."""
    yield from (field.message_type.full_name for field in message.fields if field.message_type is not None)
    for nested in message.nested_types:
        yield from _used_by(nested)
