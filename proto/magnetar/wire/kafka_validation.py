"""Validates the records in a Kafka record batch without building an object for any of them.

`kafka_messages.py` describes the format. Before a broker stores a batch, it checks the lengths and the offset delta of
each record. A wrong length would keep consumers from reading past the record, and a wrong offset delta would make them
compute a wrong offset.

Pure: this module does no I/O.
"""

from collections.abc import Generator
from functools import cache

from magnetar.wire.kafka_records import NO_TIMESTAMP, MalformedRecords

REJECTED_LISTED_MAX = 1_000
"""The maximum number of rejected records that the error for a batch lists."""

SLICE = 2_000
"""The number of records, or of headers, that `scan_records` checks between two yields."""

RUN_MIN = 48
"""A run (see `_scan_run`) has at least this many records. Fewer records are checked one by one."""
RUN_MAX = 1_000
RUNS_END = 1 << 14
"""Runs end before the record with this index. By default, librdkafka puts at most 10,000 records into a batch."""

_INVALID = 1 << 40
"""Stands for a negative length. It moves the position past the end of any batch.

The parser then fails at its next read, and therefore need not check each length for being negative.
"""

# These tables decode zigzag lengths of one and two bytes. A list lookup is faster than a shift and a mask.
_SHORT = [_INVALID if byte & 1 else byte >> 1 for byte in range(128)]
_SHORT_OR_NULL = [0, 0, *_SHORT[2:]]
_LOW = _SHORT * 2
_HIGH = [byte << 6 for byte in range(128)]

_TOP_BIT = bytes(byte & 128 for byte in range(256))

_INT_BITS = 35
_LONG_BITS = 70
_DELTA_MIN = -(1 << 69)


def scan_records(data: bytes, count: int) -> Generator[None, None, int]:
    """Checks that `data` is exactly `count` uncompressed records with the offset deltas 0, 1, 2 and so on.

    The generator yields after each slice of work, so that its caller can let other tasks run.

    Returns:
        The largest timestamp delta.

    Raises:
        MalformedRecords: The records are invalid.
    """
    position, largest = 0, _DELTA_MIN
    try:
        index = 0
        while index < count:
            if index:
                yield
            stop = min(index + SLICE, count)
            while stop - index >= RUN_MIN and (run := _scan_run(data, position, index, stop, largest)):
                position, index, largest = run
            position, index, largest, headers, end = _scan_slice(data, position, index, stop, largest)
            while headers:  # One record can have millions of headers.
                position = _skip_headers(data, position, min(headers, SLICE))
                headers -= min(headers, SLICE)
                yield
            if position != end:
                raise _wrong_length(index - 1)
    except IndexError:
        raise MalformedRecords(f"a record is truncated or has a negative length (records=`{count}`)") from None
    if position != len(data):
        raise MalformedRecords(
            f"the record lengths do not add up to the batch size (bytes=`{len(data)}` parsed=`{position}`)"
        )
    return largest


def largest_timestamp_delta(data: bytes, count: int) -> int:
    """Like `scan_records`, but checks all records at once."""
    scan = scan_records(data, count)
    try:
        while True:
            next(scan)
    except StopIteration as done:
        return int(done.value)


def timestamp_deltas(data: bytes, count: int) -> list[int]:
    """Returns the timestamp delta of each record. The records must have been validated."""
    deltas, at = [], 0
    for _ in range(count):
        size, at = _length(data, at)
        delta, _ = _varint(data, at + 1, _LONG_BITS)
        deltas.append(delta >> 1 ^ -(delta & 1))
        at += size
    return deltas


class RecordsRejected(MalformedRecords):
    """Records break a rule of their topic. `indices` has the positions of the first ones in their batch."""

    def __init__(self, problem: str, indices: list[int]) -> None:
        super().__init__(f"{problem} (record=`{indices[0]}`)")
        self.indices = indices


class TimestampsRejected(RecordsRejected):
    """At least one of the rejected records has a timestamp that the topic does not allow."""


def check_records(
    data: bytes, count: int, first_timestamp: int, needs_keys: bool, timestamps: range
) -> Generator[None]:
    """Raises RecordsRejected if a validated record lacks a key that it needs, or has a timestamp outside the range.

    It yields like `scan_records`.
    """
    at, rejected, has_bad_time = 0, list[int](), False
    for index in range(count):
        size, at = _length(data, at)
        delta, offset_at = _varint(data, at + 1, _LONG_BITS)
        _, key_at = _varint(data, offset_at, _INT_BITS)
        timestamp = first_timestamp + (delta >> 1 ^ -(delta & 1))
        if needs_keys and data[key_at] & 1:
            rejected.append(index)
        elif not timestamps.start <= timestamp < timestamps.stop and timestamp != NO_TIMESTAMP:
            rejected.append(index)
            has_bad_time = True
        if len(rejected) == REJECTED_LISTED_MAX:
            break
        at += size
        if index % SLICE == SLICE - 1:
            yield
    if has_bad_time:
        problem = "a timestamp is too far from the broker's time: check the topic's message.timestamp settings"
        raise TimestampsRejected(problem, rejected)
    if rejected:
        raise RecordsRejected("a compacted topic accepts only records with a key", rejected)


def _scan_run(data: bytes, at: int, first: int, stop: int, largest: int) -> tuple[int, int, int] | None:
    """Checks a *run*: consecutive records without headers, in which each field has the same size throughout.

    Messages of a fixed size form runs. A run is a table with one record per row, so a slice with a step returns one
    byte of every record (a *column*), and no loop over the records is needed.

    1. Check the first record like any other.
    2. End the run at the first record that has other lengths, or whose deltas have another number of bytes.
    3. Compare the offset deltas with the expected ones, and decode each distinct timestamp delta.

    Returns:
        The position, the index of the next record and the largest timestamp delta. None if no valid run begins here,
        in which case `_scan_slice` decides whether the records are valid.
    """
    size = _scan_slice(data, at, first, first + 1, largest)[-1] - at
    count = min(stop - first, RUN_MAX, RUNS_END - first, (len(data) - at) // size)
    if count < RUN_MIN or _repeats(data[at : at + RUN_MIN * size : size]) < RUN_MIN:
        return None

    def column(position: int) -> bytes:
        return data[position : at + count * size : size]

    length = _varint_span(data, at)
    timestamp = _varint_span(data, length.stop + 1)
    offset = _varint_span(data, timestamp.stop)
    key_length = _varint_span(data, offset.stop)
    value_length = _varint_span(data, _skip_field(data, key_length.start))
    headers_at = _skip_field(data, value_length.start)
    if data[headers_at]:
        return None
    for position in (*length, *key_length, *value_length, headers_at):
        count = _repeats(column(position))
    for position in (*timestamp, *offset):
        count = _repeats(column(position).translate(_TOP_BIT))
    expected = [_offset_column(place)[first : first + count] for place in range(len(offset))]
    if count < RUN_MIN or list(map(column, offset)) != expected:
        return None
    for encoded in set(zip(*map(column, timestamp), strict=True)):
        delta, _ = _varint(bytes(encoded), 0, _LONG_BITS)
        largest = max(largest, delta >> 1 ^ -(delta & 1))
    return at + count * size, first + count, largest


def _repeats(column: bytes) -> int:
    """Returns the number of equal bytes with which the column begins."""
    return len(column) - len(column.lstrip(column[:1]))


@cache
def _offset_column(place: int) -> bytes:
    """Returns the byte at `place` in the varint of each offset delta below RUNS_END."""
    rests = (2 * index >> 7 * place for index in range(RUNS_END))
    return bytes(rest if rest < 128 else rest & 127 | 128 for rest in rests)


def _varint_span(data: bytes, at: int) -> range:
    return range(at, _varint(data, at, _LONG_BITS)[1])


def _skip_field(data: bytes, at: int) -> int:
    """Returns the position after a validated key or value, which may be null."""
    number, at = _varint(data, at, _INT_BITS)
    return at + (number >> 1)


def _scan_slice(data: bytes, at: int, first: int, stop: int, largest: int) -> tuple[int, int, int, int, int]:
    """Checks the records before `stop`, and stops early at the record whose headers would exceed SLICE in total.

    This loop runs for every published record outside a run, so it decodes varints of one and two bytes inline.

    Returns:
        The position, the index of the next record, the largest timestamp delta, the number of headers of the last
        record that are not checked yet, and the position at which that record must end.
    """
    short, short_or_null, low, high = _SHORT, _SHORT_OR_NULL, _LOW, _HIGH
    previous_delta, headers_left = -1, SLICE
    for index in range(first, stop):
        if (byte := data[at]) < 128:
            end = at + 1 + short[byte]
            at += 2
        elif (second := data[at + 1]) < 128:
            end = at + 2 + low[byte] + high[second]
            at += 3
        else:
            size, at = _length(data, at)
            end, at = at + size, at + 1
        if (delta := data[at]) < 128:
            at += 1
        elif (second := data[at + 1]) < 128:
            delta += second * 128 - 128
            at += 2
        else:
            delta, at = _varint(data, at, _LONG_BITS)
        if delta != previous_delta:
            previous_delta, largest = delta, max(largest, delta >> 1 ^ -(delta & 1))
        if (byte := data[at]) < 128:
            offset = short[byte]
            at += 1
        elif (second := data[at + 1]) < 128:
            offset = low[byte] + high[second]
            at += 2
        else:
            offset, at = _length(data, at)
        if offset != index:
            raise MalformedRecords(f"a record has the wrong offset delta (record=`{index}`)")
        if (byte := data[at]) < 128:  # The key.
            at += 1 + short_or_null[byte]
        else:
            size, at = _length(data, at)
            at += size
        if (byte := data[at]) < 128:  # The value.
            at += 1 + short_or_null[byte]
        elif (second := data[at + 1]) < 128:
            at += 2 + low[byte] + high[second]
        else:
            size, at = _length(data, at)
            at += size
        if byte := data[at]:
            headers, at = (short[byte], at + 1) if byte < 128 else _length(data, at)
            if (headers_left := headers_left - headers) < 0:
                return at, index + 1, largest, headers, end
            at = _skip_headers(data, at, headers)
        else:
            at += 1
        if at != end:
            raise _wrong_length(index)
    return at, stop, largest, 0, at


def _skip_headers(data: bytes, at: int, count: int) -> int:
    """Returns the position after `count` headers. A header's value may be null, but its name may not."""
    for _ in range(count):
        if (byte := data[at]) < 128:
            at += 1 + _SHORT[byte]
        else:
            size, at = _length(data, at)
            at += size
        if (byte := data[at]) < 128:
            at += 1 + _SHORT_OR_NULL[byte]
        else:
            size, at = _length(data, at)
            at += size
    return at


def _length(data: bytes, at: int) -> tuple[int, int]:
    """Returns the length at `at`, or _INVALID if it is negative, and the position after it."""
    number, at = _varint(data, at, _INT_BITS)
    return _INVALID if number & 1 else number >> 1, at


def _varint(data: bytes, at: int, bits_max: int) -> tuple[int, int]:
    """Returns the varint at `at`, without zigzag decoding, and the position after it."""
    number = shift = 0
    while (byte := data[at]) > 127:
        number += byte - 128 << shift
        shift += 7
        at += 1
        if shift == bits_max:
            raise MalformedRecords(f"a varint is too long (position=`{at}`)")
    return number + (byte << shift), at + 1


def _wrong_length(index: int) -> MalformedRecords:
    return MalformedRecords(f"a record does not have its declared length (record=`{index}`)")
