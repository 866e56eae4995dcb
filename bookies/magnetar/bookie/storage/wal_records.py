"""Reads the records of a RocksDB log file, so that a gap in the log can be found before RocksDB replays it.

A file consists of blocks of 32 KiB. A record is a write batch, and is split into fragments at the ends of blocks. A
fragment is `checksum u32 | length u16 | type u8 | log number u32 | data`, little-endian. Only the types that are used
in recycled files have the log number.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Iterable, Iterator

from fastcrc import crc32

BLOCK_BYTES = 32 << 10

_HEADER = struct.Struct("<IHB")
_RECYCLED_TYPES = 5, 6, 7, 8
_FINAL_TYPES = 1, 4, 5, 8
"""The types of a whole record, and of the last fragment of a record."""
_U32 = (1 << 32) - 1


def record_endings(blocks: Iterable[bytes], log_number: int, size_bytes: int) -> Iterator[bytes]:
    """Yields the last bytes of each record. It stops at a torn record, or at the remains of the file's previous use."""
    number, ending = struct.pack("<I", log_number & _U32), b""
    header_bytes = _HEADER.size
    for block in blocks:
        at = 0
        while at + header_bytes <= len(block):
            checksum, length, kind = _HEADER.unpack_from(block, at)
            expected = number if kind in _RECYCLED_TYPES else b""
            header_bytes = _HEADER.size + len(expected)
            start, end = at + header_bytes, at + header_bytes + length
            if block[at + _HEADER.size : start] != expected or checksum != _checksum(block[at + 6 : end]):
                return
            ending, at = (ending + block[max(start, end - size_bytes) : end])[-size_bytes:], end
            if kind in _FINAL_TYPES:
                yield ending
                ending = b""


def _checksum(data: bytes) -> int:
    """Returns the CRC-32C in the masked form that RocksDB stores."""
    value = crc32.iscsi(data)
    return ((value >> 15 | value << 17) + 0xA282EAD8) & _U32
