"""Values that were written with a Protobuf schema, as dicts.

The schema's text is enough: nothing is compiled. Before the data is the place of its message in the schema, as Kafka's
serialisers write it: how many numbers follow, then the index of a message at each level. A single 0 is the first one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC
from typing import Any, TypeAlias

from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from magnetar.client.schema import Schema
from magnetar.wire.protobuf.files import file_of

NESTING_MAX = 100
"""Protobuf reads no message that is nested deeper."""

Convert: TypeAlias = Callable[[Any], Any]

WRAPPERS = frozenset(
    f"google.protobuf.{kind}Value"
    for kind in ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
)
"""Messages that stand for a value that can be missing."""

_KNOWN: Mapping[str, Convert] = {
    "google.protobuf.Timestamp": lambda message: message.ToDatetime(tzinfo=UTC),
    **dict.fromkeys(WRAPPERS, lambda message: message.value),
    **dict.fromkeys(
        (f"google.protobuf.{name}" for name in ("Duration", "FieldMask", "Struct", "Value", "ListValue")), MessageToDict
    ),
}


class ProtobufReader:
    """For what was written with one schema. named: those that it imports, each after what it imports itself."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        """Raises ValueError."""
        self._messages = list(descriptor_of(schema, named).message_types_by_name.values())
        self._converters: dict[str, Convert] = dict(_KNOWN)
        """Converters by the full name of a message."""

    def read(self, data: bytes) -> Any:
        """Raises ValueError, and what protobuf finds in wrong bytes."""
        levels, at = _number(data, 0)
        if not 0 <= levels <= NESTING_MAX:
            raise ValueError("the place of the message in its schema is wrong")
        index, at = _number(data, at) if levels else (0, at)
        found = _one_of(self._messages, index)
        for _ in range(levels - 1):
            index, at = _number(data, at)
            found = _one_of(found.nested_types, index)
        return self._message(found)(GetMessageClass(found).FromString(data[at:]))

    def _message(self, descriptor: Any) -> Convert:
        if (known := self._converters.get(descriptor.full_name)) is not None:
            return known
        fields: list[tuple[str, bool, Convert]] = []

        def convert(message: Any) -> dict[str, Any]:
            return {
                name: None if can_miss and not message.HasField(name) else one(getattr(message, name))
                for name, can_miss, one in fields
            }

        self._converters[descriptor.full_name] = convert  # Before its fields: it may contain itself.
        for field in descriptor.fields:
            can_miss = field.has_presence and not field.has_default_value
            fields.append((field.name, can_miss, self._values(field) if field.is_repeated else self._value(field)))
        return convert

    def _values(self, field: Any) -> Convert:
        if is_map(field):
            value = self._value(field.message_type.fields_by_name["value"])
            return lambda found: {_key(key): value(found[key]) for key in sorted(found)}
        one = self._value(field)
        return lambda found: list(map(one, found))

    def _value(self, field: Any) -> Convert:
        if field.message_type is not None:
            return self._message(field.message_type)
        if field.enum_type is not None:
            names = {number: value.name for number, value in field.enum_type.values_by_number.items()}
            return lambda number: names.get(number, str(number))  # A newer writer may know more.
        return lambda value: value


def descriptor_of(schema: Schema, named: Mapping[str, Schema]) -> Any:
    """The descriptor of the schema's file. Raises ValueError."""
    return file_of(schema.text, [(name, one.text) for name, one in named.items()])


def is_map(field: Any) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _key(key: Any) -> str:
    """The key of a map, as JSON has it."""
    return str(key).lower() if isinstance(key, bool) else str(key)


def _one_of(messages: Sequence[Any], index: int) -> Any:
    if not 0 <= index < len(messages):
        raise ValueError("its schema has no such message")
    return messages[index]


def _number(data: bytes, at: int) -> tuple[int, int]:
    """A varint in zigzag form, and the place behind it. Raises ValueError."""
    value = 0
    for shift, byte in enumerate(data[at : at + 5]):
        value |= (byte & 0x7F) << 7 * shift
        if byte < 0x80:
            return value >> 1 ^ -(value & 1), at + shift + 1
    raise ValueError("the place of the message in its schema is missing")
