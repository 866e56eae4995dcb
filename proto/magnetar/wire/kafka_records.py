"""Kafka's record batch format, version 2, as producers send it and consumers receive it.

The header is big-endian and has 61 bytes:

     0 first offset i64
     8 length i32: the length of everything from byte 12 on
    12 leader epoch i32
    16 magic i8 = 2
    17 crc32c u32: covers everything from byte 21 on
    21 attributes i16: bits 0-2 codec, 3 append time, 4 transactional, 5 control
    23 last offset delta i32
    27 first timestamp i64, milliseconds UTC
    35 maximum timestamp i64, milliseconds UTC
    43 producer id i64
    51 producer epoch i16
    53 first sequence i32
    57 count i32

The records follow, compressed together. Shards store the batch as the producer sent it, but without the transactional
attribute. The first offset and the leader epoch are replaced when the batch is delivered. The checksum stays valid,
because it covers neither field.

Pure: this module does no I/O.
"""

import operator
import struct
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import NamedTuple

from fastcrc import crc32

from magnetar.wire.columns import MalformedBatch

RECORDS_HEADER_SIZE = 61
MAGIC = 2
CODECS = 5
NO_TIMESTAMP = -1
NO_PRODUCER = -1
GAP_PRODUCER = (1 << 63) - 1
"""The producer ID in gap markers. Brokers never assign it to a producer."""

APPEND_TIME = 1 << 3
TRANSACTIONAL = 1 << 4
CONTROL = 1 << 5

_CODEC_MASK = 7
_HEADER = struct.Struct(">qiibIhiqqqhii")
_PLACE = struct.Struct(">qii")
_LENGTH = struct.Struct(">8xi")
_CRC = struct.Struct(">I")
_TIMES = struct.Struct(">hiqq")
_LENGTH_FROM = 12
_MAGIC_AT = 16
_CRC_AT = 17
_CHECKED_FROM = 21
_NO_LEADER_EPOCH = -1
_DELTA_MAX = (1 << 31) - 1
_COMMIT_RECORD = bytes.fromhex("20 00 00 00 08 0000 0001 0c 0000 00000000 00")
"""A control record whose key has version 0 and type 1 (commit), and whose value has version 0 and epoch 0."""

assert _HEADER.size == RECORDS_HEADER_SIZE
assert _PLACE.size == _MAGIC_AT


class MalformedRecords(MalformedBatch):
    """The bytes are not a single record batch that a producer may send."""


class DamagedRecords(MalformedRecords):
    """The record batch was corrupted in transit: its checksum is wrong, or it is truncated."""


class RecordsHeader(NamedTuple):
    """The validated header of a record batch.

    Attributes:
        first_timestamp: Milliseconds since the epoch, UTC, or -1 if there is no timestamp.
        max_timestamp: The largest timestamp, in the same form.
        first_sequence: The first sequence number, or -1 if there is no producer ID.
    """

    attributes: int
    count: int  # type: ignore[assignment]  # of records; hides tuple.count, which a header does not need
    first_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    first_sequence: int

    @property
    def codec(self) -> int:
        return self.attributes & _CODEC_MASK

    @property
    def has_append_time(self) -> bool:
        return bool(self.attributes & APPEND_TIME)

    @property
    def is_transactional(self) -> bool:
        return bool(self.attributes & TRANSACTIONAL)


def parse_records_header(
    records: bytes | memoryview, *, check: bool = True, in_transaction: bool = False
) -> RecordsHeader:
    """Parses the header of a record batch. `records` must be exactly one record batch.

    The records themselves are not inspected.

    Args:
        check: Whether to verify the checksum. Pass False only for bytes that were verified before.
        in_transaction: Whether the batch may be transactional. A stored batch never is.

    Raises:
        DamagedRecords: The batch is truncated, or its checksum is wrong.
        MalformedRecords: The batch is not one that a producer may send.
    """
    size = len(records)
    if size > _MAGIC_AT and records[_MAGIC_AT] != MAGIC:
        raise MalformedRecords(
            f"the records have an old format: use a client for Kafka 0.11 or later (magic=`{records[16]}`)"
        )
    if size < RECORDS_HEADER_SIZE:
        raise DamagedRecords(f"the record batch is truncated (bytes=`{size}`)")
    _, length, _, _, crc, attributes, last_delta, first_ms, max_ms, *producer, count = _HEADER.unpack_from(records)
    if length + _LENGTH_FROM != size:
        if RECORDS_HEADER_SIZE <= length + _LENGTH_FROM < size:
            raise MalformedRecords(
                f"the partition has several record batches: send one per request (first=`{length}` bytes=`{size}`)"
            )
        raise DamagedRecords(f"the record batch does not have its declared length (length=`{length}` bytes=`{size}`)")
    if check:
        computed = crc32.iscsi(memoryview(records)[_CHECKED_FROM:])
        if computed != crc:
            raise DamagedRecords(
                f"the record batch has a wrong checksum (stored=`{crc:08x}` computed=`{computed:08x}`)"
            )
    if count < 1 or last_delta != count - 1:
        raise MalformedRecords(
            f"the record batch has inconsistent counts (count=`{count}` last_offset_delta=`{last_delta}`)"
        )
    if attributes & (CONTROL if in_transaction else TRANSACTIONAL | CONTROL) or attributes & _CODEC_MASK >= CODECS:
        raise MalformedRecords(
            "the record batch has control records, an unknown codec, or a transaction without a transactional.id "
            f"(attributes=`{attributes}`)"
        )
    return RecordsHeader(attributes, count, first_ms, max_ms, *producer)


def placed(records: bytes | memoryview, first_offset: int, epoch: int = _NO_LEADER_EPOCH) -> tuple[bytes, memoryview]:
    """Returns a stored record batch as consumers receive it, in two consecutive pieces. The second is a view."""
    (length,) = _LENGTH.unpack_from(records)
    return _PLACE.pack(first_offset, length, epoch), memoryview(records)[_MAGIC_AT:]


def all_placed(batches: Sequence[bytes | memoryview], start: int, first_offsets: Iterable[int], epoch: int) -> bytes:
    """Joins the results of `placed` for the record batches that begin at position `start` of these byte strings."""
    lengths = map(operator.itemgetter(0), map(_LENGTH.unpack_from, batches, repeat(start)))
    pieces: list[bytes | memoryview] = [b""] * (2 * len(batches))
    pieces[0::2] = map(_PLACE.pack, first_offsets, lengths, repeat(epoch))
    pieces[1::2] = map(operator.itemgetter(slice(start + _MAGIC_AT, None)), batches)
    return b"".join(pieces)


def in_epoch(batches: bytes, epoch: int) -> bytes:
    """Returns consecutive record batches with this leader epoch."""
    pieces: list[bytes | memoryview] = []
    rest = memoryview(batches)
    while rest:
        first_offset, length, _ = _PLACE.unpack_from(rest)
        pieces += placed(rest[: _LENGTH_FROM + length], first_offset, epoch)
        rest = rest[_LENGTH_FROM + length :]
    return b"".join(pieces)


def seal_records(
    records: Sequence[bytes],
    *,
    count: int,
    first_offset: int,
    attributes: int,
    first_timestamp: int,
    max_timestamp: int,
    last_delta: int | None = None,
) -> bytes:
    """Builds a record batch, without a producer ID, from already encoded records.

    `last_delta` is the offset delta of the last record. It is needed only if the offsets have gaps.
    """
    last_delta = count - 1 if last_delta is None else last_delta
    return _sealed(first_offset, (attributes, last_delta, first_timestamp, max_timestamp), count, records)


def gap_marker(offset: int, time_ms: int) -> bytes:
    """Builds a batch that moves clients past the offset of a removed message without delivering anything.

    It is the commit marker of a transaction that has no records. Only clients that know transactions skip it.
    """
    return _sealed(offset, (TRANSACTIONAL | CONTROL, 0, time_ms, time_ms), 1, (_COMMIT_RECORD,), (GAP_PRODUCER, 0))


def extended(records: bytes, end_offset: int) -> bytes:
    """Returns the record batch changed to cover the offsets below `end_offset`, or empty bytes if they are too many."""
    last_delta = end_offset - 1 - _PLACE.unpack_from(records)[0]
    attributes, _, first_ms, max_ms = _TIMES.unpack_from(records, _CHECKED_FROM)
    return _with_times(records, (attributes, last_delta, first_ms, max_ms)) if last_delta < _DELTA_MAX else b""


def ending_at(records: bytes, end_offset: int) -> bytes:
    """Returns the record batch moved so that its last record has the offset before `end_offset`."""
    return b"".join(placed(records, end_offset - 1 - _TIMES.unpack_from(records, _CHECKED_FROM)[1]))


def no_records(first_offset: int, end_offset: int) -> bytes:
    """Builds an empty record batch that moves clients from `first_offset` to `end_offset`."""
    first_offset = max(first_offset, end_offset - _DELTA_MAX)
    last_delta = end_offset - first_offset - 1
    return _sealed(first_offset, (0, last_delta, NO_TIMESTAMP, NO_TIMESTAMP), 0, ())


def _sealed(
    first_offset: int,
    times: tuple[int, int, int, int],
    count: int,
    records: Sequence[bytes],
    producer: tuple[int, int] = (NO_PRODUCER, -1),
) -> bytes:
    """Builds a record batch.

    Args:
        times: The attributes, the last offset delta, and the first and maximum timestamps.
        producer: The producer's ID and epoch.
    """
    size = RECORDS_HEADER_SIZE - _LENGTH_FROM + sum(map(len, records))
    head = _HEADER.pack(first_offset, size, _NO_LEADER_EPOCH, MAGIC, 0, *times, *producer, -1, count)
    sealed = bytearray(b"".join((head, *records)))
    _CRC.pack_into(sealed, _CRC_AT, crc32.iscsi(memoryview(sealed)[_CHECKED_FROM:]))
    return bytes(sealed)


def checksum_of(records: bytes | memoryview) -> int:
    """Returns the checksum that is stored in the header of a record batch."""
    return int(_CRC.unpack_from(records, _CRC_AT)[0])


def have_same_records(first: bytes | memoryview, second: bytes | memoryview) -> bool:
    """Returns whether two record batches are equal, apart from the header fields that a broker changes."""
    first_ms, second_ms = (_TIMES.unpack_from(records, _CHECKED_FROM)[2] for records in (first, second))
    return first_ms == second_ms and bytes(first[RECORDS_HEADER_SIZE:]) == bytes(second[RECORDS_HEADER_SIZE:])


def without_transaction(records: bytes | memoryview) -> bytes:
    """Returns a verified record batch without its transactional attribute.

    Brokers leave out aborted batches themselves, so consumers need not know which batches were transactional. Native
    clients of earlier releases would reject such a batch.
    """
    attributes, last_delta, first_ms, max_ms = _TIMES.unpack_from(records, _CHECKED_FROM)
    return _with_times(records, (attributes & ~TRANSACTIONAL, last_delta, first_ms, max_ms))


def with_append_time(records: bytes | memoryview, time_ms: int) -> bytes:
    """Returns the record batch changed to use its publish time instead of the producer's timestamps.

    The records must have been verified, because the new checksum would hide any corruption.
    """
    return with_max_timestamp(records, time_ms, APPEND_TIME)


def with_max_timestamp(records: bytes | memoryview, time_ms: int, added_attributes: int = 0) -> bytes:
    """Returns a verified record batch with another maximum timestamp in its header."""
    attributes, last_delta, first_ms, _ = _TIMES.unpack_from(records, _CHECKED_FROM)
    return _with_times(records, (attributes | added_attributes, last_delta, first_ms, time_ms))


def _with_times(records: bytes | memoryview, times: tuple[int, int, int, int]) -> bytes:
    changed = bytearray(records)
    _TIMES.pack_into(changed, _CHECKED_FROM, *times)
    _CRC.pack_into(changed, _CRC_AT, crc32.iscsi(memoryview(changed)[_CHECKED_FROM:]))
    return bytes(changed)
