"""The standard files that a Protobuf schema may import without naming them in its `references`.

Kafka's serialisers never register these files in the schema registry.
"""

import importlib
import re

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

_GOOGLE = re.compile(r"google/(protobuf(/compiler)?|type)/[a-z_]+\.proto")
_DECIMAL = "confluent/type/decimal.proto"


def builtin_file(name: str) -> FileDescriptorProto | None:
    """Returns the descriptor of a built-in file, or None if there is none with this name."""
    if _GOOGLE.fullmatch(name):
        try:
            module = importlib.import_module(f"{name.removesuffix('.proto').replace('/', '.')}_pb2")
        except ImportError:
            return None
        return FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
    file = FileDescriptorProto(name=name, package="confluent.type", syntax="proto3")
    if name == _DECIMAL:
        file.message_type.append(_message("Decimal", value="bytes", precision="uint32", scale="int32"))
    elif name == "confluent/type/variant.proto":
        file.message_type.append(_message("Variant", metadata="bytes", value="bytes"))
    elif name == "confluent/types/decimal.proto":  # Older serialisers for Python use this path.
        file.dependency.append(_DECIMAL)
        file.public_dependency.append(0)
    elif name == "confluent/meta.proto":
        file.package = "confluent"  # This file defines only custom options, which do not affect decoding.
    else:
        return None
    return file


def builtin_imports(descriptor: bytes) -> dict[str, bytes]:
    """Returns the `google/type` files that a serialized descriptor imports, which clients may not have installed."""
    found: dict[str, bytes] = {}
    names = list(FileDescriptorProto.FromString(descriptor).dependency)
    while names:
        name = names.pop()
        if name.startswith("google/type/") and name not in found and (file := builtin_file(name)) is not None:
            found[name] = file.SerializeToString()
            names += file.dependency
    return found


def _message(name: str, **fields: str) -> DescriptorProto:
    """Returns a message type with scalar fields that are numbered from 1."""
    message = DescriptorProto(name=name)
    for number, (field, kind) in enumerate(fields.items(), 1):
        message.field.add(
            name=field, number=number, label=FieldDescriptorProto.LABEL_OPTIONAL, type=f"TYPE_{kind.upper()}"
        )
    return message
