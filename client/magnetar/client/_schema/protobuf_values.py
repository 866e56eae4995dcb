"""Decodes values that were written with a Protobuf schema to dicts.

The broker supplies the schema's descriptor. The data is preceded by the path of its message type in the
schema, in the format of Kafka's serialisers: a count, followed by the index of a message type at each nesting level. A
single 0 means the first message type.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC
from typing import Any, TypeAlias

from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from magnetar.client._schema.nanoseconds import with_nanoseconds
from magnetar.client.schema import Schema
from magnetar.wire.protobuf.compiler import CompilerUnavailable
from magnetar.wire.protobuf.files import file_of

NESTING_MAX = 100
"""The protobuf library does not read messages that are nested more deeply."""

Convert: TypeAlias = Callable[[Any], Any]

WRAPPERS = frozenset(
    f"google.protobuf.{kind}Value"
    for kind in ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
)
"""The wrapper message types, which represent optional values."""

_KNOWN: Mapping[str, Convert] = {
    "google.protobuf.Timestamp": lambda message: with_nanoseconds(message.ToDatetime(tzinfo=UTC), message.nanos % 1000),
    **dict.fromkeys(WRAPPERS, lambda message: message.value),
    **dict.fromkeys(
        (f"google.protobuf.{name}" for name in ("Duration", "FieldMask", "Struct", "Value", "ListValue")), MessageToDict
    ),
}


class ProtobufReader:
    """Decodes payloads that were written with one schema. `named` holds its imports, in dependency order."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        """Links the schema with its imports. Raises ValueError if the schema is invalid."""
        self._messages = list(descriptor_of(schema, named).message_types_by_name.values())
        self._converters: dict[str, Convert] = dict(_KNOWN)
        """Converters by the full name of a message."""

    def read(self, data: bytes) -> Any:
        """Decodes one payload. Raises ValueError, or the protobuf library's exception for malformed bytes."""
        found, start = self.locate(data)
        return self._message(found)(GetMessageClass(found).FromString(data[start:]))

    def locate(self, data: bytes) -> tuple[Any, int]:
        """Returns the descriptor of a payload's message type, and the message's offset. Raises ValueError."""
        levels, at = _number(data, 0)
        if not 0 <= levels <= NESTING_MAX:
            raise ValueError("the message indexes at the start of the payload are invalid")
        index, at = _number(data, at) if levels else (0, at)
        found = _one_of(self._messages, index)
        for _ in range(levels - 1):
            index, at = _number(data, at)
            found = _one_of(found.nested_types, index)
        return found, at

    def _message(self, descriptor: Any) -> Convert:
        if (known := self._converters.get(descriptor.full_name)) is not None:
            return known
        fields: list[tuple[str, bool, Convert]] = []
        is_extendable = bool(descriptor.extension_ranges)

        def convert(message: Any) -> dict[str, Any]:
            found = {
                name: None if is_optional and not message.HasField(name) else one(getattr(message, name))
                for name, is_optional, one in fields
            }
            return found | self._extensions(message) if is_extendable else found

        self._converters[descriptor.full_name] = convert  # Register first: the message type may be recursive.
        fields.extend((field.name, is_nullable(field), self._field(field)) for field in descriptor.fields)
        return convert

    def _extensions(self, message: Any) -> dict[str, Any]:
        """Returns the extension fields that are set, under the names that they have in Protobuf's JSON mapping."""
        present = message.ListFields()
        return {f"[{field.full_name}]": self._field(field)(value) for field, value in present if field.is_extension}

    def _field(self, field: Any) -> Convert:
        return self._values(field) if field.is_repeated else self._value(field)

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
            return lambda number: names.get(number, str(number))  # A newer writer may have more enum values.
        return lambda value: value


def descriptor_of(schema: Schema, named: Mapping[str, Schema]) -> Any:
    """Returns the descriptor of the schema's file. Raises ValueError."""
    try:
        file = file_of(schema.text, [(name, one.text) for name, one in named.items()])
    except CompilerUnavailable as error:
        raise ValueError(str(error)) from None
    if not file.message_types_by_name:
        raise ValueError("the schema has no message")
    return file


def is_nullable(field: Any) -> bool:
    """Returns whether a field that is not set is None. In a oneof, a default would hide which field is set."""
    return bool(field.has_presence and (not field.has_default_value or field.containing_oneof is not None))


def is_map(field: Any) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _key(key: Any) -> str:
    """Converts a map key to its JSON form."""
    return str(key).lower() if isinstance(key, bool) else str(key)


def _one_of(messages: Sequence[Any], index: int) -> Any:
    if not 0 <= index < len(messages):
        raise ValueError("the schema has no message type with the index in the payload")
    return messages[index]


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Reads a zigzag varint, and returns it with the position after it. Raises ValueError if there is none."""
    value = 0
    for shift, byte in enumerate(data[at : at + 5]):
        value |= (byte & 0x7F) << 7 * shift
        if byte < 0x80:
            return value >> 1 ^ -(value & 1), at + shift + 1
    raise ValueError("the payload does not start with message indexes")
