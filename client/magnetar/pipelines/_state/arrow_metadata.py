"""Reads the schema metadata of an Arrow IPC stream without pyarrow, which the console does not install.

A stream begins with the marker 0xFFFFFFFF, the size of its first message, and that message. The message is a
FlatBuffers table whose `header` field is the schema. See `Message.fbs` and `Schema.fbs` in the Arrow format.

Pure: this module does no I/O.
"""

import struct

_MARKER = b"\xff\xff\xff\xff"
_PREFIX_BYTES = 8

# The positions of fields in their tables. `header` is a union, whose type takes the position before it.
_MESSAGE_HEADER, _SCHEMA_METADATA, _KEY, _VALUE = 2, 2, 0, 1

ENTRIES_MAX = 64


def schema_metadata(stream: bytes, key: bytes) -> bytes:
    """Returns the value of a key in the metadata of a stream's schema.

    Raises:
        ValueError: The bytes are not an Arrow stream, or its schema has no such key.
    """
    if not stream.startswith(_MARKER):
        raise ValueError("it is not an Arrow stream")
    try:
        message = stream[_PREFIX_BYTES : _PREFIX_BYTES + _number("<I", stream, len(_MARKER))]
        schema = _field(message, _target(message, 0), _MESSAGE_HEADER)
        entries = _field(message, schema, _SCHEMA_METADATA)
        for index in range(min(_number("<I", message, entries), ENTRIES_MAX)):
            entry = _target(message, entries + 4 + 4 * index)
            if _string(message, _field(message, entry, _KEY)) == key:
                return _string(message, _field(message, entry, _VALUE))
    except struct.error:
        raise ValueError("its Arrow schema is damaged") from None
    raise ValueError(f"its Arrow schema has no metadata named {key.decode()}")


def _field(buffer: bytes, table: int, position: int) -> int:
    """Returns the offset of the table, vector or string to which a field of a table refers."""
    vtable = table - _number("<i", buffer, table)
    slot = 4 + 2 * position  # A vtable begins with its own size and the size of the table.
    offset = _number("<H", buffer, vtable + slot) if slot < _number("<H", buffer, vtable) else 0
    if not offset:
        raise ValueError("its Arrow schema has no metadata")
    return _target(buffer, table + offset)


def _target(buffer: bytes, reference: int) -> int:
    return reference + _number("<I", buffer, reference)


def _string(buffer: bytes, at: int) -> bytes:
    return bytes(struct.unpack_from(f"{_number('<I', buffer, at)}s", buffer, at + 4)[0])


def _number(form: str, buffer: bytes, at: int) -> int:
    if at < 0:  # `struct` would count from the end of the buffer.
        raise struct.error
    return int(struct.unpack_from(form, buffer, at)[0])
