"""Encodes messages as Kafka records. `kafka_messages.py` describes the format and does the reverse.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Iterator, Sequence
from itertools import repeat

from magnetar.wire.batch import BatchBody
from magnetar.wire.columns import MalformedBatch
from magnetar.wire.kafka_records import APPEND_TIME, seal_records

SLICE = 1000
"""Maximum number of messages in one record batch. Converting this many takes about 2 ms."""

_U16 = struct.Struct("<H")
_U32 = struct.Struct("<I")


class _Varints(dict[int, bytes]):
    """Maps numbers to their zigzag varints. Small numbers, which cover most lengths and deltas, are cached."""

    def __missing__(self, number: int) -> bytes:
        rest = number << 1 if number >= 0 else (-number << 1) - 1
        encoded = bytearray()
        while rest > 127:
            encoded.append(rest & 127 | 128)
            rest >>= 7
        encoded.append(rest)
        if 0 <= number < _KEPT_MAX:
            self[number] = bytes(encoded)
        return bytes(encoded)


_KEPT_MAX = 1 << 14
_varint = _Varints()
varint_of = _varint.__getitem__
"""Returns the zigzag varint of a number."""
_UNTIMED = [b"\0\0" + _varint[index] for index in range(SLICE)]
"""The leading bytes of the record at each index of a record batch, if its timestamp delta is 0."""


def records_of_body(body: BatchBody, first_offset: int, publish_time_ms: int) -> Iterator[bytes]:
    """Yields the selected messages as record batches with consecutive offsets, at most SLICE messages in each.

    The caller can let other tasks run between record batches. MalformedBatch is raised when the first record batch is
    requested.

    If no message has an event time, the record batches use log append time, and all records have the publish time.
    """
    values, keys, properties = body.payloads, body.keys, body.encoded_properties
    event_times, deleted = body.event_times, body.deleted
    for start in range(0, len(values), SLICE):
        part = slice(start, start + SLICE)
        payloads: Sequence[bytes | None] = values[part]
        if deleted is not None:
            payloads = [None if gone else value for value, gone in zip(payloads, deleted[part], strict=True)]
        times = [publish_time_ms]
        if event_times is not None:
            times = [publish_time_ms if time is None else time // 1000 for time in event_times[part]]
        records = _encode(
            payloads,
            None if keys is None else keys[part],
            None if properties is None else _all_headers(properties[part]),
            None if event_times is None else [time - times[0] for time in times],
        )
        yield seal_records(
            records,
            count=len(payloads),
            first_offset=first_offset + start,
            attributes=APPEND_TIME if event_times is None else 0,
            first_timestamp=times[0],
            max_timestamp=max(times),
        )


def _encode(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Sequence[bytes] | None,
    deltas: Sequence[int] | None,
) -> list[bytes]:
    """Encodes records as a list of pieces. A column is None if no message has such a value."""
    varint, null = _varint, _varint[-1]
    count = len(values)
    heads = _UNTIMED[:count]
    if deltas is not None:
        heads = [b"\0" + varint[delta] + varint[index] for index, delta in enumerate(deltas)]
    if keys is not None:
        heads = [
            head + (null if key is None else varint[len(key)] + key) for head, key in zip(heads, keys, strict=True)
        ]
    else:
        heads = [head + null for head in heads]
    pieces: list[bytes] = []
    for head, value, tail in zip(heads, values, headers or repeat(b"\0", count), strict=True):
        if value is None:
            pieces += varint[len(head) + 1 + len(tail)], head, null, tail
        else:
            head += varint[len(value)]
            pieces += varint[len(head) + len(value) + len(tail)], head, value, tail
    return pieces


def _all_headers(properties: list[bytes]) -> list[bytes]:
    """Encodes the headers of many messages, converting identical properties only once. Raises MalformedBatch."""
    found = {pairs: _headers(pairs) for pairs in set(properties)}
    return [found[pairs] for pairs in properties]


def _headers(pairs: bytes) -> bytes:
    """Converts properties from their stored format to Kafka headers. Raises MalformedBatch."""
    if not pairs:
        return b"\0"
    try:
        (count,) = _U16.unpack_from(pairs)
        position = _U16.size
        parts = [_varint[count]]
        for _ in range(count):
            (size,) = _U16.unpack_from(pairs, position)
            value_at = position + _U16.size + size
            parts += _varint[size], pairs[position + _U16.size : value_at]
            (size,) = _U32.unpack_from(pairs, value_at)
            position = value_at + _U32.size + size
            parts += _varint[size], pairs[value_at + _U32.size : position]
    except struct.error as error:
        raise MalformedBatch(f"the properties are damaged (bytes=`{len(pairs)}`)") from error
    if position != len(pairs):
        raise MalformedBatch(f"the properties do not match their count (count=`{count}` bytes=`{len(pairs)}`)")
    return b"".join(parts)
