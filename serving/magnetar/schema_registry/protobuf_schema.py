"""Validates Protobuf schemas, and checks whether data written with one schema can be read with another."""

from collections.abc import Iterable
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

from magnetar.metadata.model.schema_records import SchemaType
from magnetar.schema_registry.protobuf_text import proto_text
from magnetar.schema_registry.schema_text import Canonical, SchemaText, invalid
from magnetar.wire.protobuf.compiler import ProtoSyntaxError
from magnetar.wire.protobuf.files import decoded_file, file_of
from magnetar.wire.protobuf.source import adapt_source

_F = FieldDescriptorProto
_KINDS = {
    **dict.fromkeys(
        (_F.TYPE_INT32, _F.TYPE_INT64, _F.TYPE_UINT32, _F.TYPE_UINT64, _F.TYPE_BOOL, _F.TYPE_ENUM), "a varint"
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
_LENGTH_DELIMITED = (_F.TYPE_STRING, _F.TYPE_BYTES, _F.TYPE_MESSAGE)
"""The types whose singular and repeated fields have the same encoding."""


def canonical_protobuf(schema: SchemaText) -> Canonical:
    """Compiles a new schema. Raises InvalidSchema or CompilerUnavailable.

    Payloads identify a nested type by its index. A schema given as a descriptor keeps its indexes. A schema given as
    text gets the indexes that Java's serialisers use, which skip the entry types generated for `map<>` fields.
    """
    file = _descriptor(schema)[0]
    if decoded_file(schema.text) is not None:
        return _canonical(file, proto_text(file))
    if not adapt_source(schema.text).has_map_entries:
        _move_map_entries_last(file.message_type)
    return _canonical(file, schema.text)


def stored_protobuf(schema: SchemaText, descriptor: bytes) -> Canonical:
    """Describes a stored schema, and compiles it if it has no descriptor. Raises InvalidSchema or
    CompilerUnavailable."""
    return _canonical(FileDescriptorProto.FromString(descriptor) if descriptor else _descriptor(schema)[0], schema.text)


def _canonical(file: FileDescriptorProto, text: str) -> Canonical:
    file.name = "schema.proto"
    file.ClearField("source_code_info")
    descriptor = file.SerializeToString(deterministic=True)
    options = adapt_source(text).custom_options
    identity = "\n".join([proto_text(file), *options])
    # Public and weak imports are stored as indexes into the list of imports, so sorting would break them.
    if not file.public_dependency and not file.weak_dependency:
        file.dependency.sort()
    normalized = "\n".join([proto_text(file), *sorted(options)])
    _move_map_entries_last(file.message_type)
    return Canonical(text, identity, normalized, descriptor, "\n".join([proto_text(file), *sorted(options)]))


def _move_map_entries_last(messages: Iterable[DescriptorProto]) -> None:
    for message in messages:
        message.nested_type.sort(key=lambda nested: nested.options.map_entry)
        _move_map_entries_last(message.nested_type)


def protobuf_problems(reader: SchemaText, writer: SchemaText) -> list[str]:
    """Returns why the reader's schema cannot read everything written with the writer's, or an empty list."""
    reading, writing = _descriptor(reader)[1], _descriptor(writer)[1]
    found: list[str] = []
    if reading.package != writing.package:
        return [f"the package changed from `{writing.package}` to `{reading.package}`"]
    compared: set[tuple[str, str]] = set()
    return found + _type_problems(reading.message_types_by_name, writing.message_types_by_name, compared)


def _type_problems(readers: Any, writers: Any, compared: set[tuple[str, str]]) -> list[str]:
    """Compares the message types of a file or a message by name, since any of them may be a payload's type."""
    found: list[str] = []
    for name, writer in writers.items():
        if name in readers:
            found += _message_problems(readers[name], writer, compared)
            found += _type_problems(readers[name].nested_types_by_name, writer.nested_types_by_name, compared)
        elif writer.containing_type is None:
            found.append(f"message {name} was removed")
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
            found.append(f"{name}: it is required, but earlier messages may lack it")
        if before is None:
            continue
        if _KINDS[field.type] != _KINDS[before.type]:
            found.append(f"{name}: number {number} changed from {_KINDS[before.type]} to {_KINDS[field.type]}")
        elif field.is_repeated != before.is_repeated and field.type not in _LENGTH_DELIMITED:
            found.append(f"{name}: the field is {'no longer' if before.is_repeated else 'now'} repeated")
        elif field.message_type is not None:
            found += _message_problems(field.message_type, before.message_type, compared)
    for oneof in reader.oneofs:
        known = [field for one in oneof.fields if (field := writer.fields_by_number.get(one.number)) is not None]
        # An `optional` field has a oneof of its own.
        if len({(field.containing_oneof or field).full_name for field in known}) > 1:
            names = ", ".join(field.name for field in known)
            found.append(f"fields {names} exclude each other now, in {reader.name}.{oneof.name}")
    for oneof in writer.oneofs:
        if oneof.name in reader.oneofs_by_name:
            removed = [field.name for field in oneof.fields if field.number not in reader.fields_by_number]
            found += [f"field {writer.name}.{name}: it was removed from oneof {oneof.name}" for name in removed]
    return found


def _descriptor(schema: SchemaText) -> tuple[FileDescriptorProto, Any]:
    """Compiles the schema into a descriptor with fully qualified type names. Raises InvalidSchema."""
    try:
        found = file_of(schema.text, schema.named)
    except ProtoSyntaxError as error:
        raise invalid(SchemaType.PROTOBUF, error) from None
    file = FileDescriptorProto()
    found.CopyToProto(file)
    return file, found
