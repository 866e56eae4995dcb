"""Builds the descriptors of Protobuf schemas, without needing a compiler.

A schema is given either as the text of a `.proto` file or as a base64-encoded descriptor.
"""

from __future__ import annotations

import base64
import binascii
import importlib
import re
from collections.abc import Iterable
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from magnetar.wire.protobuf.parser import ProtoSyntaxError, parsed_proto

FILE_NAME = "schema.proto"

_OF_PROTOBUF = re.compile(r"google/(protobuf|type)/[a-z_]+\.proto")
"""Matches the standard files that are available to every program that uses protobuf."""


def file_of(text: str, named: Iterable[tuple[str, str]]) -> Any:
    """Returns the schema's file descriptor, which contains at least one message.

    Args:
        named: The name and text of each imported schema. Each must come after the schemas that it imports itself.

    Raises:
        ProtoSyntaxError: A schema is invalid.
    """
    pool = DescriptorPool()
    try:
        for name, imported in named:
            _add(pool, name, imported)
        _add(pool, FILE_NAME, text)
        found = pool.FindFileByName(FILE_NAME)
    except RecursionError:
        raise ProtoSyntaxError("it is nested too deeply") from None
    except (TypeError, KeyError, UnicodeError) as error:
        reason = str(error).removeprefix("Couldn't build proto file into descriptor pool: ")
        if reason.startswith("Depends on file"):
            reason += ": register it first, and name it in `references`"
        raise ProtoSyntaxError(reason) from None
    if not found.message_types_by_name:
        raise ProtoSyntaxError("it has no message")
    return found


def decoded_file(text: str) -> FileDescriptorProto | None:
    """Decodes a base64-encoded descriptor. Returns None if the text is not one."""
    try:
        data = base64.b64decode(text, validate=True)
        return FileDescriptorProto.FromString(data) if data else None
    except (binascii.Error, ValueError, DecodeError):
        return None


def _add(pool: DescriptorPool, name: str, text: str) -> None:
    file = decoded_file(text) or parsed_proto(text)
    if file.syntax == "editions":
        raise ProtoSyntaxError("editions are not supported: use syntax proto3")
    file.name = name
    for dependency in file.dependency:
        _add_known(pool, dependency)
    pool.Add(file)


def _add_known(pool: DescriptorPool, name: str) -> None:
    """Adds a file that ships with protobuf to the pool. Other files must be registered and listed as references."""
    if not _OF_PROTOBUF.fullmatch(name):
        return
    try:
        module = importlib.import_module(f"{name.removesuffix('.proto').replace('/', '.')}_pb2")
    except ImportError:
        return
    file = FileDescriptorProto()
    module.DESCRIPTOR.CopyToProto(file)
    for dependency in file.dependency:
        _add_known(pool, dependency)
    pool.Add(file)
