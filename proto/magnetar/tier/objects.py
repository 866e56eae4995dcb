"""The format of an archive object, which holds consecutive entries of one segment and at least one message.

The format is big-endian:

    "MGSA" | version u16 = 1 | header length u32 | CRC32C of the header u32 | the protobuf message ArchiveHeader
    the body, for each entry: length u32 | the entry's envelope, as bookies store it (`wire/envelope.py`)

The header's index divides the body into *blocks* of about 256 KiB, which can be read and verified separately.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from fastcrc import crc32
from google.protobuf.message import DecodeError

from magnetar.v1.tier_pb2 import ArchiveHeader, ArchiveIndexRow
from magnetar.wire import envelope
from magnetar.wire.entry import EntryInfo, MalformedEntry, peek_entry

MAGIC = b"MGSA"
VERSION = 1
HEAD_BYTES_MAX = 8 << 10
"""The most bytes that precede the body."""
PART_BYTES = 32 << 20
"""The size of the parts into which a segment is cut. A part can exceed it by one entry."""
OBJECT_BYTES_MAX = 128 << 20
BLOCK_BYTES = 256 << 10

_PREFIX = struct.Struct(">4sHII")
_LENGTH = struct.Struct(">I")
ENTRY_OVERHEAD = _LENGTH.size + envelope.HEADER_SIZE


class DamagedObject(ValueError):
    """The bytes are not a valid object. The message gives the reason."""


class ObjectHead(NamedTuple):
    """The header of an object, and the position at which its body begins."""

    header: ArchiveHeader
    body_at: int

    def row(self, block: int) -> ArchiveIndexRow:
        """Returns the start of a block, or the end of the object if there is no such block."""
        header = self.header
        if block < len(header.index):
            return header.index[block]
        return ArchiveIndexRow(position=header.body_bytes, entry_id=header.end_entry, offset=header.end_offset)

    def byte_range(self, first_block: int, end_block: int) -> tuple[int, int]:
        """Returns the position and the length of these blocks in the object."""
        start = self.row(first_block).position
        return self.body_at + start, self.row(end_block).position - start


class ArchivedEntry(NamedTuple):
    """A verified entry. `wire.entry.split_entry` parses its payload."""

    entry_id: int
    info: EntryInfo
    envelope: memoryview

    @property
    def payload(self) -> memoryview:
        return envelope.payload(self.envelope)


class ObjectBuilder:
    """Builds an object entry by entry. It fills in the header's ledger id, ranges, times, sizes and index."""

    def __init__(self, header: ArchiveHeader) -> None:
        self.header = ArchiveHeader()
        self.header.CopyFrom(header)
        self.header.body_bytes = self.header.payload_bytes = 0
        del self.header.index[:]
        self._parts: list[bytes | memoryview] = []
        self._next_block_at = 0

    def add(self, data: bytes | memoryview) -> None:
        """Appends an envelope. Raises DamagedEnvelope, MalformedEntry, or DamagedObject if it is not the next one."""
        header, outer, info = self.header, envelope.peek(data), peek_entry(envelope.payload(data))
        place = outer.ledger_id, outer.entry_id, info.first_offset
        if not self._parts:
            header.ledger_id, header.first_entry, header.first_offset = place
            header.first_time_us = info.publish_time_us
        elif place != (header.ledger_id, header.end_entry, header.end_offset):
            raise DamagedObject(
                f"an entry's ledger, id or offset does not continue from the previous entry (entry=`{outer.entry_id}`)"
            )
        if self._next_block_at <= (position := header.body_bytes) <= PART_BYTES:
            header.index.add(
                position=position, entry_id=outer.entry_id, offset=info.first_offset, time_us=info.publish_time_us
            )
            self._next_block_at = position + BLOCK_BYTES
        self._parts += (_LENGTH.pack(len(data)), data)
        header.end_entry, header.end_offset = outer.entry_id + 1, info.end_offset
        header.last_time_us = info.publish_time_us
        header.body_bytes += _LENGTH.size + len(data)
        header.payload_bytes += len(data) - envelope.HEADER_SIZE

    def rewrite(self, change: Callable[[bytes | memoryview], bytes]) -> None:
        """Replaces each envelope with another one of the same size."""
        self._parts[1::2] = map(change, self._parts[1::2])

    def encode(self) -> bytes:
        return b"".join([encode_head(self.header), *self._parts])


def encode_object(header: ArchiveHeader, envelopes: Sequence[bytes | memoryview]) -> bytes:
    """Encodes a whole object with an `ObjectBuilder`."""
    builder = ObjectBuilder(header)
    for data in envelopes:
        builder.add(data)
    return builder.encode()


def encode_head(header: ArchiveHeader) -> bytes:
    """Encodes everything that precedes the body."""
    data = header.SerializeToString(deterministic=True)
    assert _PREFIX.size + len(data) <= HEAD_BYTES_MAX
    return _PREFIX.pack(MAGIC, VERSION, len(data), crc32.iscsi(data)) + data


def decode_head(data: bytes) -> ObjectHead:
    """Decodes the header from an object, or from its first HEAD_BYTES_MAX bytes. Raises DamagedObject."""
    if len(data) < _PREFIX.size or not data.startswith(MAGIC):
        raise DamagedObject("the data is not an archive object")
    _, version, length, checksum = _PREFIX.unpack_from(data)
    if version != VERSION:
        raise DamagedObject(f"the object has the unknown format version {version}")
    body_at = _PREFIX.size + length
    if body_at > min(len(data), HEAD_BYTES_MAX) or crc32.iscsi(data[_PREFIX.size : body_at]) != checksum:
        raise DamagedObject("the header is truncated or has a wrong checksum")
    try:
        head = ObjectHead(ArchiveHeader.FromString(data[_PREFIX.size : body_at]), body_at)
    except DecodeError:
        raise DamagedObject("the header cannot be parsed") from None
    header = head.header
    rows = [*header.index, head.row(len(header.index))]
    if not (
        header.first_offset < header.end_offset
        and body_at + header.body_bytes <= OBJECT_BYTES_MAX
        and (rows[0].position, rows[0].entry_id, rows[0].offset) == (0, header.first_entry, header.first_offset)
        and all(a.position < b.position and a.offset <= b.offset for a, b in pairwise(rows))
    ):
        raise DamagedObject("the header has inconsistent ranges")
    return head


def decode_blocks(
    head: ObjectHead, data: bytes | memoryview, first_block: int, end_block: int
) -> Iterator[ArchivedEntry]:
    """Verifies and yields the entries in the byte range returned by `head.byte_range`. Raises DamagedObject."""
    first, end, view = head.row(first_block), head.row(end_block), memoryview(data)
    if len(view) != end.position - first.position:
        raise DamagedObject("the object does not have the size that its header states")
    position, entry_id, offset, ledger_id = 0, first.entry_id, first.offset, head.header.ledger_id
    while position + _LENGTH.size <= len(view):
        start = position + _LENGTH.size
        position = start + _LENGTH.unpack_from(view, position)[0]
        stored = view[start:position]
        try:
            envelope.verify(stored, ledger_id, entry_id)
            info = peek_entry(envelope.payload(stored))
        except (envelope.DamagedEnvelope, MalformedEntry) as error:
            raise DamagedObject(f"entry {entry_id} is damaged: {error}") from error
        if info.first_offset != offset:
            raise DamagedObject(f"entry {entry_id} begins at offset {info.first_offset} instead of {offset}")
        yield ArchivedEntry(entry_id, info, stored)
        entry_id, offset = entry_id + 1, info.end_offset
    if (position, entry_id, offset) != (len(view), end.entry_id, end.offset):
        raise DamagedObject("the entries do not end where the header states")


def decode_object(data: bytes) -> tuple[ArchiveHeader, Iterator[ArchivedEntry]]:
    """Returns the header and the entries of a whole object. This call and the iterator raise DamagedObject."""
    head = decode_head(data)
    return head.header, decode_blocks(head, memoryview(data)[head.body_at :], 0, len(head.header.index))
