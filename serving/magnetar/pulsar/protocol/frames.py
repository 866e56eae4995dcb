"""Divides a connection's bytes into frames, and builds frames. All numbers are big-endian.

    frame      size of the rest u32 | command size u32 | command | [content]
    content    [0x0E01 | CRC-32C of the rest u32] | envelope size u32 | envelope | payload

Only a Send and a Delivery have content.
"""

import struct
from typing import Any

from fastcrc import crc32
from google.protobuf.message import DecodeError, Message

from magnetar.wire.pulsar import commands_pb2 as pb

COMMAND_BYTES_MAX = 1 << 20
"""The maximum size of a command, an envelope or an item, each of which takes many times its size when decoded."""
FRAME_PADDING_BYTES = 10 << 10
"""Clients send and accept frames that exceed the announced message size by this much."""

NAMES: dict[int, str] = {field.number: field.name for field in pb.Command.DESCRIPTOR.oneofs[0].fields}
"""The name of each kind of command, which is that of its field in `Command`."""

_KINDS = {name: kind for kind, name in NAMES.items()}
_ENUMS = {
    command.name: [
        (one.name, set(one.enum_type.values_by_number)) for one in command.message_type.fields if one.enum_type
    ]
    for command in pb.Command.DESCRIPTOR.fields
    if command.message_type
}
"""For each command, its fields that are enums, with their known values."""
_SIZE = struct.Struct(">I")
_SIZES = struct.Struct(">II")
_CHECKSUM = struct.Struct(">2sI")
_MAGIC = b"\x0e\x01"


class MalformedFrame(ValueError):
    """The bytes break the protocol, so the connection must be closed."""


class WrongChecksum(MalformedFrame):
    """The content of a frame was damaged."""


class FrameReader:
    """Collects the bytes of a connection. Memory is used only for bytes that have arrived."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()

    def __len__(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def take_all(self) -> bytes:
        """Removes and returns the bytes that have not been read as frames."""
        data, self._buffer = bytes(self._buffer), bytearray()
        return data

    def next(self) -> bytes | None:
        """Removes and returns the next frame without its size, or None if it is incomplete. Raises MalformedFrame."""
        buffer = self._buffer
        if len(buffer) < _SIZE.size:
            return None
        (size,) = _SIZE.unpack_from(buffer)
        if not _SIZE.size < size <= self.frame_bytes_max:
            raise MalformedFrame(f"the frame has an invalid size (bytes=`{size}` max=`{self.frame_bytes_max}`)")
        end = _SIZE.size + size
        if len(buffer) < end:
            return None
        data = bytes(memoryview(buffer)[_SIZE.size : end])
        del buffer[:end]
        return data


def frame(name: str, body: Message, content: bytes = b"") -> bytes:
    """Returns the frame of a command. `name` is the field of `Command` that holds the body."""
    fields: dict[str, Any] = {name: body}
    command = pb.Command(kind=_KINDS[name], **fields).SerializeToString()
    return _SIZES.pack(_SIZE.size + len(command) + len(content), len(command)) + command + content


def parse_frame(data: bytes) -> tuple[str, Any, memoryview]:
    """Returns the name, the body and the content of a frame from `FrameReader`. Raises MalformedFrame."""
    encoded, content = _sized(memoryview(data), "command")
    try:
        command = pb.Command.FromString(encoded)
    except DecodeError:
        raise MalformedFrame("the command cannot be decoded") from None
    name = NAMES.get(command.kind)
    if name is None:
        raise MalformedFrame(f"the broker does not support this command (number=`{command.kind}`)")
    if not command.HasField(name) and name not in ("ping", "pong"):
        raise MalformedFrame(f"the command has no body (command=`{name}`)")
    body = getattr(command, name)
    for field, known in _ENUMS[name]:
        if getattr(body, field) not in known:
            raise MalformedFrame(f"the command has an unknown value (command=`{name}` field=`{field}`)")
    return name, body, content


def content_of(envelope: bytes, payload: bytes) -> bytes:
    """Returns the content of a frame, given an encoded envelope and the payload."""
    checked = _SIZE.pack(len(envelope)) + envelope + payload
    return _CHECKSUM.pack(_MAGIC, crc32.iscsi(checked)) + checked


def parse_content(content: memoryview) -> tuple[pb.Envelope, memoryview]:
    """Returns the envelope and the payload. Raises MalformedFrame, which includes WrongChecksum."""
    if content[:2] == _MAGIC and len(content) >= _CHECKSUM.size:
        (_, checksum), content = _CHECKSUM.unpack_from(content), content[_CHECKSUM.size :]
        if crc32.iscsi(content) != checksum:
            raise WrongChecksum("the message has a wrong checksum")
    encoded, payload = _sized(content, "envelope")
    try:
        return pb.Envelope.FromString(encoded), payload
    except DecodeError:
        raise MalformedFrame("the envelope cannot be decoded") from None


def _sized(data: memoryview, what: str) -> tuple[bytes, memoryview]:
    """Returns the part whose size begins the data, and the bytes after it."""
    size = int.from_bytes(data[: _SIZE.size], "big")
    end = _SIZE.size + size
    if end > len(data) or size > COMMAND_BYTES_MAX:
        raise MalformedFrame(f"the {what} is truncated or too large (bytes=`{size}` max=`{COMMAND_BYTES_MAX}`)")
    return bytes(data[_SIZE.size : end]), data[end:]
