"""Writes a descriptor as the text of a `.proto` file, because Kafka's serialisers for Python send only descriptors."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    Edition,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
)

INDENT = "  "


def proto_text(file: FileDescriptorProto) -> str:
    """Returns the `.proto` text, with fully qualified type names and no comments, which descriptors lack."""
    return "\n".join(_file(file)) + "\n"


def _file(file: FileDescriptorProto) -> Iterator[str]:
    if file.syntax == "editions":
        yield f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";'
    else:
        yield f'syntax = "{file.syntax or "proto2"}";'
    if file.package:
        yield f"package {file.package};"
    for index, name in enumerate(file.dependency):
        kind = "public " if index in file.public_dependency else "weak " if index in file.weak_dependency else ""
        yield f"import {kind}{_quoted(name)};"
    yield from _option_lines(file.options)
    for message in file.message_type:
        yield from _message(message, file.syntax, f".{file.package}" if file.package else "")
    for enum in file.enum_type:
        yield from _enum(enum)
    yield from _extensions(file.extension, file.syntax)
    for service in file.service:
        yield from _service(service)


def _block(head: str, lines: Iterable[str]) -> Iterator[str]:
    yield f"{head} {{"
    for line in lines:
        yield INDENT + line
    yield "}"


def _message(message: DescriptorProto, syntax: str, scope: str) -> Iterator[str]:
    return _block(f"message {message.name}", _in_message(message, syntax, f"{scope}.{message.name}"))


def _in_message(message: DescriptorProto, syntax: str, full_name: str) -> Iterator[str]:
    """Yields a message's body, in an order that keeps the index of each nested type.

    Payloads identify their message type by these indexes. Each `map<>` field implies a nested entry type. protoc counts
    that type at the position of the field, whereas Java's serialisers do not count it. The two numberings agree if the
    maps come last. Otherwise, the entry types are written as explicit messages, which protoc and Java both count.
    """
    is_entry = [nested.options.map_entry for nested in message.nested_type]
    has_maps_last = is_entry == sorted(is_entry)
    types = {f"{full_name}.{nested.name}": nested for nested in message.nested_type}
    entries = {name: nested for name, nested in types.items() if has_maps_last and nested.options.map_entry}
    nested_types = [
        line for name, one in types.items() if name not in entries for line in _message(one, syntax, full_name)
    ]
    yield from _option_lines(message.options)
    yield from nested_types if entries else ()
    written: set[int] = set()
    for field in message.field:
        if not field.HasField("oneof_index") or field.proto3_optional:
            yield _label(field, entries, syntax) + _field(field, entries)
        elif field.oneof_index not in written:
            written.add(field.oneof_index)
            oneof = message.oneof_decl[field.oneof_index]
            members = [one for one in message.field if _is_in(one, field.oneof_index)]
            lines = [*_option_lines(oneof.options), *(_field(one, entries) for one in members)]
            yield from _block(f"oneof {oneof.name}", lines)
    yield from () if entries else nested_types
    for enum in message.enum_type:
        yield from _enum(enum)
    for extension_range in message.extension_range:
        yield f"extensions {extension_range.start} to {extension_range.end - 1};"
    yield from _reserved(message, 1)
    yield from _extensions(message.extension, syntax)


def _is_in(field: FieldDescriptorProto, oneof: int) -> bool:
    return field.HasField("oneof_index") and field.oneof_index == oneof


def _label(field: FieldDescriptorProto, entries: Mapping[str, DescriptorProto], syntax: str) -> str:
    is_implicit = syntax in ("proto3", "editions") and not field.proto3_optional and not _is_list(field)
    if is_implicit or _entry(field, entries) is not None:
        return ""
    return f"{field.Label.Name(field.label).removeprefix('LABEL_').lower()} "


def _is_list(field: FieldDescriptorProto) -> bool:
    return field.label == field.LABEL_REPEATED


def _entry(field: FieldDescriptorProto, entries: Mapping[str, DescriptorProto]) -> DescriptorProto | None:
    """Returns the entry type of a map field, or None if the field is not a map."""
    return entries.get(field.type_name) if _is_list(field) else None


def _field(field: FieldDescriptorProto, entries: Mapping[str, DescriptorProto]) -> str:
    entry = _entry(field, entries)
    kind = _type(field) if entry is None else f"map<{_type(entry.field[0])}, {_type(entry.field[1])}>"
    options = [f"{name} = {value}" for name, value in _options(field.options)]
    if field.HasField("default_value"):
        options.insert(0, f"default = {_default(field)}")
    if field.json_name and field.json_name != _json_name(field.name):
        options.append(f"json_name = {_quoted(field.json_name)}")
    return f"{kind} {field.name} = {field.number}{_in_brackets(options)};"


def _default(field: FieldDescriptorProto) -> str:
    if field.type == field.TYPE_BYTES:  # The descriptor already has this value with C escapes.
        return '"' + field.default_value.replace("\n", "\\n") + '"'
    return _quoted(field.default_value) if field.type == field.TYPE_STRING else field.default_value


def _in_brackets(options: Sequence[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _json_name(name: str) -> str:
    """Returns the default JSON name that protobuf derives from a field name."""
    parts = name.split("_")
    return parts[0] + "".join(part[:1].upper() + part[1:] for part in parts[1:])


def _type(field: FieldDescriptorProto) -> str:
    return field.type_name or field.Type.Name(field.type).removeprefix("TYPE_").lower()


def _enum(enum: EnumDescriptorProto) -> Iterator[str]:
    lines = [*_option_lines(enum.options)]
    for value in enum.value:
        options = [f"{name} = {shown}" for name, shown in _options(value.options)]
        lines.append(f"{value.name} = {value.number}{_in_brackets(options)};")
    return _block(f"enum {enum.name}", [*lines, *_reserved(enum, 0)])


def _reserved(owner: DescriptorProto | EnumDescriptorProto, end_offset: int) -> Iterator[str]:
    ranges: Sequence[Any] = owner.reserved_range
    for one in ranges:
        yield f"reserved {one.start} to {one.end - end_offset};"
    for name in owner.reserved_name:
        yield f"reserved {_quoted(name)};"


def _extensions(fields: Iterable[FieldDescriptorProto], syntax: str) -> Iterator[str]:
    for field in fields:
        yield from _block(f"extend {field.extendee}", [_label(field, {}, syntax) + _field(field, {})])


def _service(service: ServiceDescriptorProto) -> Iterator[str]:
    lines = [*_option_lines(service.options)]
    for method in service.method:
        request = f"{'stream ' * method.client_streaming}{method.input_type}"
        response = f"{'stream ' * method.server_streaming}{method.output_type}"
        head = f"rpc {method.name}({request}) returns ({response})"
        options = [*_option_lines(method.options)]
        lines += _block(head, options) if options else [f"{head};"]
    return _block(f"service {service.name}", lines)


# --- options ---


def _option_lines(options: Any) -> Iterator[str]:
    return (f"option {name} = {value};" for name, value in _options(options))


def _options(options: Any) -> Iterator[tuple[str, str]]:
    """Yields option names and values. Custom options are omitted."""
    for field, value in options.ListFields():
        if field.is_extension or (field.enum_type is not None and not isinstance(value, int)):
            continue
        if field.name == "features":
            yield from ((f"features.{name}", setting) for name, setting in _options(value))
        elif field.enum_type is not None:
            yield field.name, field.enum_type.values_by_number[value].name
        elif isinstance(value, bool):
            yield field.name, str(value).lower()
        elif isinstance(value, str):
            yield field.name, _quoted(value)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
