"""Compiles the text of a `.proto` file with protoc, in a subprocess with limits on time, memory and output.

protoc searches for imports only in a new temporary folder, and it rejects absolute paths and `..`. It receives the
imported files as descriptors, so no name that a user chose is ever used as a file path. The functions here block.
"""

import importlib.util
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet

from magnetar.wire.protobuf.source import ENTRY_MARK, adapt_source

FILE_NAME = "_magnetar_schema.proto"
"""The name of the file that is being compiled or linked, since a schema has no name of its own."""
TIMEOUT_S = 20.0
CPU_TIME_S = 5
MEMORY_BYTES_MAX = 1 << 30
OUTPUT_BYTES_MAX = 8 << 20

_PROGRAM = f"""
import sys
from grpc_tools import _protoc_compiler
if sys.platform == "linux":
    import resource as r
    for kind, limit in (
        (r.RLIMIT_CPU, {CPU_TIME_S}), (r.RLIMIT_AS, {MEMORY_BYTES_MAX}),
        (r.RLIMIT_FSIZE, {OUTPUT_BYTES_MAX}), (r.RLIMIT_CORE, 0)
    ):
        hard = r.getrlimit(kind)[1]
        r.setrlimit(kind, (limit if hard < 0 else min(limit, hard), hard))
sys.exit(_protoc_compiler.run_main([argument.encode() for argument in sys.argv]))
"""
_ERROR = re.compile(rf"^(?:source.)?{re.escape(FILE_NAME)}:(\d+):(\d+): (?!warning)(.*)", re.MULTILINE)
_NO_LABEL = 'Expected "required", "optional", or "repeated"'
REFERENCE_HINT = "register it first, and name it in `references`"


class ProtoSyntaxError(ValueError):
    """A Protobuf schema is invalid. For a parse error, the message includes the line number."""


class CompilerUnavailable(Exception):
    """protoc is not installed or did not finish. The schema may be valid."""


def compile_text(text: str, imports: Iterable[FileDescriptorProto]) -> FileDescriptorProto:
    """Returns the descriptor of a `.proto` file, with fully qualified type names.

    Raises:
        ProtoSyntaxError: The text is invalid.
        CompilerUnavailable: protoc could not run.
    """
    if importlib.util.find_spec("grpc_tools") is None:
        raise CompilerUnavailable(
            "the broker sent a Protobuf schema without its descriptor: upgrade the brokers, or pip install grpcio-tools"
        )
    source = adapt_source(text)
    data = source.text.encode()
    try:
        with tempfile.TemporaryDirectory(prefix="magnetar-protoc-") as name:
            folder = Path(name)
            (folder / "imports").write_bytes(FileDescriptorSet(file=imports).SerializeToString())
            errors = _run(folder, data)
            if _NO_LABEL in errors:
                errors = _run(folder, _with_labels(data, errors))
            if errors:
                raise ProtoSyntaxError(_first_error(errors))
            file = FileDescriptorSet.FromString((folder / "output").read_bytes()).file[0]
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = error.strerror if isinstance(error, OSError) else "it timed out"
        raise CompilerUnavailable(f"protoc could not compile the schema: try again ({reason})") from None
    if source.has_map_entries:
        _restore_map_entries(file.message_type)
    return file


def _run(folder: Path, data: bytes) -> str:
    """Runs protoc, and returns its error output, or "" if it succeeded."""
    (folder / "source").mkdir(exist_ok=True)
    (folder / "source" / FILE_NAME).write_bytes(data)
    options = "--proto_path=source", "--descriptor_set_in=imports", "--descriptor_set_out=output", FILE_NAME
    with (folder / "errors").open("wb") as errors:  # The limit on file size also bounds the errors.
        code = subprocess.run(
            [sys.executable, "-P", "-c", _PROGRAM, *options],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            timeout=TIMEOUT_S,
        ).returncode
    if code < 0:
        raise ProtoSyntaxError("protoc exceeded its limits on time or memory: simplify the schema")
    return ((folder / "errors").read_text(errors="replace") or "protoc failed") if code else ""


def _with_labels(data: bytes, errors: str) -> bytes:
    """Adds `optional` to the proto2 fields that have no label, which schema registries accept."""
    columns: dict[int, list[int]] = {}
    for line, column, message in _ERROR.findall(errors):
        if message.startswith(_NO_LABEL):
            columns.setdefault(int(line), []).append(int(column) - 1)
    lines = data.split(b"\n")
    for number, starts in columns.items():
        ranges = zip([0, *starts], [*starts, None], strict=True)
        lines[number - 1] = b"optional ".join(lines[number - 1][start:end] for start, end in ranges)
    return b"\n".join(lines)


def _first_error(errors: str) -> str:
    found = _ERROR.search(errors)
    if found is None:
        return errors.strip().splitlines()[-1].rpartition(f"{FILE_NAME}: ")[2]
    hint = f": {REFERENCE_HINT}" if found[3].startswith("Import ") and "not found" in found[3] else ""
    return f"{found[3].rstrip('.')[:200]}{hint} (line=`{found[1]}`)"


def _restore_map_entries(messages: Iterable[DescriptorProto]) -> None:
    for message in messages:
        if getattr(message.options, ENTRY_MARK):
            message.options.map_entry = True
            message.options.ClearField(ENTRY_MARK)
        _restore_map_entries(message.nested_type)
