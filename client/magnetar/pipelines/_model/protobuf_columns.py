"""Derives the columns of Protobuf messages from their schema."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from magnetar.client._schema.protobuf_values import WRAPPERS, descriptor_of, is_map
from magnetar.client.schema import Schema
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BOOLEAN,
    DOUBLE,
    JSON,
    NESTING_MAX,
    TIMESTAMP,
    VARCHAR,
    ValueType,
)

_KINDS: Mapping[int, ValueType] = {
    FieldDescriptor.CPPTYPE_BOOL: BOOLEAN,
    FieldDescriptor.CPPTYPE_DOUBLE: DOUBLE,
    FieldDescriptor.CPPTYPE_FLOAT: DOUBLE,
    FieldDescriptor.CPPTYPE_ENUM: VARCHAR,
    FieldDescriptor.CPPTYPE_STRING: VARCHAR,
}
"""All other field types are integers, except for messages."""

_KNOWN: Mapping[str, ValueType] = {
    "google.protobuf.Timestamp": TIMESTAMP,
    "google.protobuf.Duration": VARCHAR,
    "google.protobuf.FieldMask": VARCHAR,
    **dict.fromkeys((f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue")), JSON),
}


class ProtobufTypes:
    """Maps a Protobuf schema to column types. Fields beyond the first `parts_max` get the type JSON."""

    def __init__(self, named: Mapping[str, Schema], parts_max: int) -> None:
        self._named = named
        self._parts_left = parts_max

    def of(self, schema: Schema) -> ValueType:
        """Returns the columns of the outermost message, or None if there are several or the schema cannot be read."""
        try:
            messages = descriptor_of(schema, self._named).message_types_by_name.values()
        except ValueError:  # The schema imports a file that this program does not have.
            return None
        contained = {name for message in messages for name in _used_by(message) if name != message.full_name}
        outer = [message for message in messages if message.full_name not in contained]
        return self._message(outer[0], 0) if len(outer) == 1 else None

    def _message(self, message: Any, depth: int) -> ValueType:
        if message.full_name in WRAPPERS:
            return self._value(message.fields_by_name["value"], depth)
        if message.full_name in _KNOWN:
            return _KNOWN[message.full_name]
        return {field.name: self._field(field, depth + 1) for field in message.fields}

    def _field(self, field: Any, depth: int) -> ValueType:
        self._parts_left -= 1
        if depth > NESTING_MAX or self._parts_left < 0 or is_map(field):
            return JSON
        return [self._value(field, depth)] if field.is_repeated else self._value(field, depth)

    def _value(self, field: Any, depth: int) -> ValueType:
        if field.message_type is not None:
            return self._message(field.message_type, depth)
        return _KINDS.get(field.cpp_type, BIGINT)


def _used_by(message: Any) -> Iterator[str]:
    """Yields the full names of the message types that a message or its nested definitions use in fields."""
    yield from (field.message_type.full_name for field in message.fields if field.message_type is not None)
    for nested in message.nested_types:
        yield from _used_by(nested)
