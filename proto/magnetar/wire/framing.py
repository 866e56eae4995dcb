"""Assembles Protobuf messages that carry payloads from pieces, to avoid copies.

The protobuf library copies bytes when they are put into a message, and several more times when the message is
serialized. For 1 MiB that takes 1.3 to 2.8 ms, whereas joining pieces takes 0.03 ms. The fields of a message may come
in any order, so the serialized message without its payload, followed by the payload with its tag and length, is a valid
encoding of the whole message.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache

Pieces = list[bytes | memoryview]
"""The pieces of one message, in order."""

_LENGTH_DELIMITED = 2


def bytes_fields(number: int, values: Iterable[bytes | memoryview]) -> Pieces:
    """Encodes a repeated field of type bytes."""
    tag = _varint(number << 3 | _LENGTH_DELIMITED)
    pieces: Pieces = []
    for value in values:
        pieces += (tag, _varint(len(value)), value)
    return pieces


def many_bytes_fields(number: int, values: Sequence[bytes | memoryview]) -> Pieces:
    """Like `bytes_fields`, but faster for many values, because no Python code runs for each."""
    pieces: Pieces = [_varint(number << 3 | _LENGTH_DELIMITED)] * (3 * len(values))
    pieces[1::3] = map(_varint, map(len, values))
    pieces[2::3] = values
    return pieces


def message_field(number: int, message: Pieces) -> Pieces:
    """Encodes a field that is a nested message."""
    return [_varint(number << 3 | _LENGTH_DELIMITED), _varint(sum(map(len, message))), *message]


@lru_cache(maxsize=4096)
def _varint(value: int) -> bytes:
    """Encodes a varint. Results are cached, because sizes repeat and a lookup costs a tenth of the encoding."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
