"""Links a Protobuf schema with the files that it imports.

A schema is either a base64-encoded descriptor or the text of a `.proto` file. Only text needs protoc. Brokers send
descriptors to clients, so a client compiles only if its broker is too old to send them.
"""

import base64
import binascii
import re
from collections.abc import Iterable
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from magnetar.wire.protobuf.builtin_files import builtin_file
from magnetar.wire.protobuf.compiler import FILE_NAME, REFERENCE_HINT, ProtoSyntaxError, compile_text

_BUILTIN_NAME = re.compile(r"\b(?:google|confluent)/[a-z_/]{1,60}\.proto")


def file_of(text: str, named: Iterable[tuple[str, str]]) -> Any:
    """Returns the schema's linked file descriptor. It may contain no message.

    Args:
        text: The schema.
        named: The name and text of each imported schema. Each must come after the schemas that it imports itself.

    Raises:
        ProtoSyntaxError: A schema is invalid.
        CompilerUnavailable: A schema is text, and protoc could not run.
    """
    files = _Files()
    try:
        for name, imported in named:
            files.add(name, imported)
        files.add(FILE_NAME, text)
        return files.pool.FindFileByName(FILE_NAME)
    except (TypeError, KeyError, UnicodeError, DecodeError) as error:
        reason = str(error).removeprefix("Couldn't build proto file into descriptor pool: ")
        raise ProtoSyntaxError(f"{reason}: {REFERENCE_HINT}" if reason.startswith("Depends on") else reason) from None


def decoded_file(text: str) -> FileDescriptorProto | None:
    """Decodes a base64-encoded descriptor. Returns None if the text is not one."""
    try:
        data = base64.b64decode(text, validate=True)
        return FileDescriptorProto.FromString(data) if data else None
    except binascii.Error, ValueError, DecodeError:
        return None


class _Files:
    """The files that have been linked so far. If several files have the same name, the first one is used."""

    def __init__(self) -> None:
        self.pool = DescriptorPool()
        self._files: dict[str, FileDescriptorProto] = {}

    def add(self, name: str, text: str) -> None:
        if name in self._files:
            return
        file = decoded_file(text)
        if file is None:
            # This pattern also matches file names in comments, which the schema does not import. The built-in files
            # that it finds are therefore only made available to protoc, and not linked.
            offered = _Files()
            offered._add_builtin(set(_BUILTIN_NAME.findall(text)))
            file = compile_text(text, (offered._files | self._files).values())
        file.name = name
        self._link(file)

    def _link(self, file: FileDescriptorProto) -> None:
        self._add_builtin(file.dependency)
        self.pool.Add(file)
        self._files[file.name] = file

    def _add_builtin(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self._files and (file := builtin_file(name)) is not None:
                self._link(file)
