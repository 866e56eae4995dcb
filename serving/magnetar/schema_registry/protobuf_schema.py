"""Validates Protobuf schemas, and checks whether data written with one schema can be read with another."""

from __future__ import annotations

import base64
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto

from magnetar.metadata.model.schema_records import SchemaType
from magnetar.schema_registry.protobuf_text import proto_text
from magnetar.schema_registry.schema_text import SchemaText, invalid
from magnetar.wire.protobuf.files import decoded_file, file_of
from magnetar.wire.protobuf.parser import ProtoSyntaxError

_F = FieldDescriptorProto
_KINDS = {
    **dict.fromkeys(
        (_F.TYPE_INT32, _F.TYPE_INT64, _F.TYPE_UINT32, _F.TYPE_UINT64, _F.TYPE_BOOL, _F.TYPE_ENUM), "a plain number"
    ),
    **dict.fromkeys((_F.TYPE_SINT32, _F.TYPE_SINT64), "sint"),
    **dict.fromkeys((_F.TYPE_FIXED32, _F.TYPE_SFIXED32), "fixed32"),
    **dict.fromkeys((_F.TYPE_FIXED64, _F.TYPE_SFIXED64), "fixed64"),
    **dict.fromkeys((_F.TYPE_STRING, _F.TYPE_BYTES), "string or bytes"),
    _F.TYPE_FLOAT: "float",
    _F.TYPE_DOUBLE: "double",
    _F.TYPE_MESSAGE: "message",
    _F.TYPE_GROUP: "group",
}
"""Groups the field types that are wire-compatible with each other."""


def canonical_protobuf(schema: SchemaText) -> tuple[str, str]:
    """Returns the text to store, and a normalized text shared by equivalent schemas. Raises InvalidSchema."""
    same = proto_text(_descriptor(schema)[0])
    return (same if decoded_file(schema.text) is not None else schema.text), same


def serialized_protobuf(schema: SchemaText) -> str:
    """Returns the schema as a base64-encoded descriptor. Raises InvalidSchema."""
    return base64.b64encode(_descriptor(schema)[0].SerializeToString()).decode()


def protobuf_problems(reader: SchemaText, writer: SchemaText) -> list[str]:
    """Returns why the reader's schema cannot read everything written with the writer's, or an empty list."""
    reading, writing = _descriptor(reader)[1], _descriptor(writer)[1]
    found: list[str] = []
    if reading.package != writing.package:
        return [f"the package was `{writing.package}`, and is `{reading.package}` now"]
    compared: set[tuple[str, str]] = set()
    for name, message in writing.message_types_by_name.items():
        if name not in reading.message_types_by_name:
            found.append(f"message {name} was removed")
        else:
            found += _message_problems(reading.message_types_by_name[name], message, compared)
    return found


def _message_problems(reader: Any, writer: Any, compared: set[tuple[str, str]]) -> list[str]:
    if (reader.full_name, writer.full_name) in compared:
        return []
    compared.add((reader.full_name, writer.full_name))
    found: list[str] = []
    for number, field in reader.fields_by_number.items():
        name = f"field {reader.name}.{field.name}"
        before = writer.fields_by_number.get(number)
        if field.is_required and (before is None or not before.is_required):
            found.append(f"{name}: it is required, but what was written before may lack it")
        if before is None:
            continue
        if _KINDS[field.type] != _KINDS[before.type]:
            found.append(f"{name}: number {number} was {_KINDS[before.type]}, and is {_KINDS[field.type]} now")
        elif field.is_repeated != before.is_repeated:
            found.append(f"{name}: it was {'' if before.is_repeated else 'not '}repeated before")
        elif field.message_type is not None:
            found += _message_problems(field.message_type, before.message_type, compared)
    for oneof in reader.oneofs:
        known = [field for one in oneof.fields if (field := writer.fields_by_number.get(one.number)) is not None]
        # An `optional` field has a oneof of its own.
        if len({(field.containing_oneof or field).full_name for field in known}) > 1:
            names = ", ".join(field.name for field in known)
            found.append(f"fields {names} exclude each other now, in {reader.name}.{oneof.name}")
    return found


def _descriptor(schema: SchemaText) -> tuple[FileDescriptorProto, Any]:
    """Parses the schema into a descriptor with fully qualified type names. Raises InvalidSchema."""
    try:
        found = file_of(schema.text, schema.named)
    except ProtoSyntaxError as error:
        raise invalid(SchemaType.PROTOBUF, error) from None
    file = FileDescriptorProto()
    found.CopyToProto(file)
    return file, found
