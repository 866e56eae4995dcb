"""Decodes Kafka records as messages. `kafka_encoding.py` does the reverse.

A record consists of:

    length | attributes i8 = 0 | timestamp delta | offset delta | key length, key | value length, value
    header count | for each header: name length, name, value length, value

Numbers are zigzag varints, and a length of -1 means null. Deltas are relative to the batch's first timestamp and first
offset.

Every client sees the i-th message of a batch at the batch's i-th offset, whichever format the batch has.

| Kafka record | Magnetar message |
|---|---|
| null value | An empty payload, marked as `deleted`. |
| headers | Properties. If a name is repeated, the last value wins. A null becomes an empty string. |
| timestamp, in ms | The event time. None if the batch uses log append time or the record has no timestamp. |

Pure: this module does no I/O.
"""

import struct
from array import array

from magnetar.wire.columns import Block, MalformedBatch
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_records import (
    NO_TIMESTAMP,
    RECORDS_HEADER_SIZE,
    parse_records_header,
)

_NULL = 1
"""The sign bit of a zigzag length. A negative length means null."""
_VARINT_BITS_MAX = 70
_TIMESTAMP_MS_MAX = ((1 << 63) - 1) // 1000
_U16 = struct.Struct("<H")
_U32 = struct.Struct("<I")
_NAME_BYTES_MAX = 0xFFFF


def block_of_records(batch: memoryview, count: int, size_bytes_max: int) -> Block:
    """Converts a stored record batch to columns.

    Args:
        count: The message count in the header of the enclosing batch.

    Raises:
        MalformedBatch: The records are invalid, or need more than `size_bytes_max` bytes.
    """
    header = parse_records_header(batch, check=False)
    if header.count != count:
        raise MalformedBatch(
            f"the record count does not match the enclosing batch (count=`{header.count}` expected=`{count}`)"
        )
    records = decompress_records(header.codec, batch[RECORDS_HEADER_SIZE:], size_bytes_max)
    try:
        keys, values, properties, deltas = _parse(records, count)
    except IndexError:
        raise MalformedBatch(f"the records are truncated (count=`{count}` bytes=`{len(records)}`)") from None
    key_bytes, property_bytes = b"".join([key for key in keys if key]), b"".join(properties)
    return Block(
        b"".join((key_bytes, property_bytes, *[value for value in values if value])),
        array("I", [len(value) if value else 0 for value in values]),
        len(key_bytes) + len(property_bytes),
        array("I", [0 if key is None else len(key) + 1 for key in keys]) if keys.count(None) < count else None,
        0,
        array("I", map(len, properties)) if property_bytes else None,
        len(key_bytes),
        None if header.has_append_time else _event_times(header.first_timestamp, deltas),
        bytes([value is None for value in values]) if None in values else None,
    )


def keys_of_records(batch: memoryview, count: int, size_bytes_max: int) -> list[bytes]:
    """Returns the keys that are not null, and skips the rest of each record. See `block_of_records`."""
    codec = parse_records_header(batch, check=False).codec
    records = decompress_records(codec, batch[RECORDS_HEADER_SIZE:], size_bytes_max)
    keys, end = [], 0
    try:
        for _ in range(count):
            size, position = records[end], end + 1
            if size > 127:
                if (high := records[position]) > 127:
                    size, position = unsigned_varint(records, end)
                else:
                    size, position = high << 7 | size & 127, position + 1
            end = position + (size >> 1)
            position += 1
            while records[position] > 127:  # The timestamp delta.
                position += 1
            position += 1
            while records[position] > 127:  # The offset delta.
                position += 1
            size = records[position + 1]
            position += 2
            if size > 127:
                size, position = unsigned_varint(records, position - 1)
            if not size & _NULL:
                keys.append(records[position : position + (size >> 1)])
    except IndexError:
        end = -1
    if end != len(records):
        raise MalformedBatch(f"the records do not fill their batch (count=`{count}` bytes=`{len(records)}`)")
    return keys


def _parse(records: bytes, count: int) -> tuple[list[bytes | None], list[bytes | None], list[bytes], list[int]]:
    """Returns the keys, values, properties in stored format, and timestamp deltas of the records.

    Raises IndexError if the records are truncated.

    Nearly all numbers are one-byte varints, and record lengths are two-byte varints. These cases are decoded inline,
    without a function call.
    """
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    properties: list[bytes] = []
    deltas: list[int] = []
    position = 0
    for _ in range(count):
        size = records[position]
        position += 1
        if size > 127:
            high = records[position]
            if high > 127:
                size, position = unsigned_varint(records, position - 1)
            else:
                size, position = high << 7 | size & 127, position + 1
        end = position + (size >> 1)
        delta = records[position + 1]
        position += 2
        if delta > 127:
            delta, position = unsigned_varint(records, position - 1)
        deltas.append(delta >> 1 ^ -(delta & 1))
        while records[position] > 127:
            position += 1
        size = records[position + 1]
        position += 2
        if size > 127:
            size, position = unsigned_varint(records, position - 1)
        if size & _NULL:
            keys.append(None)
        else:
            start, position = position, position + (size >> 1)
            keys.append(records[start:position])
        size = records[position]
        position += 1
        if size > 127:
            high = records[position]
            if high > 127:
                size, position = unsigned_varint(records, position - 1)
            else:
                size, position = high << 7 | size & 127, position + 1
        if size & _NULL:
            values.append(None)
        else:
            start, position = position, position + (size >> 1)
            values.append(records[start:position])
        if records[position]:
            headers, position = _parse_headers(records, position)
            properties.append(headers)
        else:
            position += 1
            properties.append(b"")
        if position != end:
            raise MalformedBatch(f"a record does not have its declared length (end=`{end}` parsed=`{position}`)")
    # Each value was sliced from where the previous value ended. If the last record ends exactly at the end of the data,
    # no slice was truncated.
    if position != len(records):
        raise MalformedBatch(
            f"the record lengths do not add up to the batch size (bytes=`{len(records)}` parsed=`{position}`)"
        )
    return keys, values, properties, deltas


def unsigned_varint(data: bytes, position: int) -> tuple[int, int]:
    """Returns the varint at `position`, without zigzag decoding, and the position after it."""
    number = data[position]
    position += 1
    if number < 128:
        return number, position
    number &= 127
    for shift in range(7, _VARINT_BITS_MAX, 7):
        byte = data[position]
        position += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, position
    raise MalformedBatch(f"a varint is too long (position=`{position}`)")


def _parse_headers(records: bytes, position: int) -> tuple[bytes, int]:
    """Returns the headers at `position` in the stored format of properties, and the position after them."""
    count, position = unsigned_varint(records, position)
    found: dict[bytes, bytes] = {}
    for _ in range(count >> 1):
        name, position = _parse_bytes(records, position)
        found[name], position = _parse_bytes(records, position)
    parts = [_U16.pack(min(len(found), _NAME_BYTES_MAX))]
    for name, value in found.items():
        if len(name) > _NAME_BYTES_MAX or len(found) > _NAME_BYTES_MAX:
            raise MalformedBatch(
                f"a record has too many headers, or a header name is too long (count=`{len(found)}` name=`{len(name)}`)"
            )
        parts += _U16.pack(len(name)), name, _U32.pack(len(value)), value
    return b"".join(parts), position


def _parse_bytes(records: bytes, position: int) -> tuple[bytes, int]:
    size, start = unsigned_varint(records, position)
    if size & _NULL:
        return b"", start
    end = start + (size >> 1)
    if end > len(records):
        raise IndexError
    return records[start:end], end


def _event_times(first_ms: int, deltas: list[int]) -> array[int] | None:
    if first_ms == NO_TIMESTAMP and not any(deltas):
        return None
    last_ms = _TIMESTAMP_MS_MAX
    if -last_ms <= first_ms + min(deltas) and first_ms + max(deltas) <= last_ms:
        return array("q", [(first_ms + delta) * 1000 for delta in deltas])
    return array("q", [min(max(first_ms + delta, -last_ms), last_ms) * 1000 for delta in deltas])
