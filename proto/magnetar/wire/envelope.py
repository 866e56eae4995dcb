"""The envelope: a ledger entry with its header and checksum. The same bytes are sent, stored, read and verified.

The header is big-endian and has 40 bytes:

    version u8 = 1 | flags u8 = 0 | reserved u16 = 0 | ledger_id u64 | entry_id u64 | lac i64 | length u64 | crc32c u32

The payload follows. The checksum covers everything else: the 36 bytes before it and the payload. All replicas of an
entry must be identical byte for byte, so the format allows only one encoding: flags and reserved must be zero, and
other values are rejected.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, repeat
from operator import eq, itemgetter
from typing import NamedTuple

from fastcrc import crc32

HEADER_SIZE = 40
VERSION = 1

_FIELDS = struct.Struct(">BBHQQqQ")
_CHECKSUM = struct.Struct(">I")
_HEADER = struct.Struct(">BBHQQqQI")
_ENVELOPE = struct.Struct(">4xQQqQ")
_IDENTITY = struct.Struct(">IQQ16xI")
"""The version with the flags and the reserved bytes, the ledger id, the entry id and the checksum."""
_LAC = struct.Struct(">20xq")
_FIELDS_OF = itemgetter(slice(_FIELDS.size))
_PAYLOAD_OF = itemgetter(slice(HEADER_SIZE, None))
_VIEW_OF: Callable[[bytes], memoryview] = memoryview
_COPIED_BYTES_MAX = 4096
"""Up to this size, copying a payload is faster than creating a view of it."""


class DamagedEnvelope(ValueError):
    """The bytes are not the expected envelope. The error message describes the mismatch."""


class Envelope(NamedTuple):
    """The header of an entry.

    Attributes:
        lac: "Last add confirmed": the last entry that was known to be confirmed when this entry was added, or -1 if
            there was none.
        length: The total payload bytes in the ledger, up to and including this entry.
    """

    ledger_id: int
    entry_id: int
    lac: int
    length: int


def encode(ledger_id: int, entry_id: int, lac: int, length: int, payload: bytes | memoryview) -> bytes:
    """Encodes an envelope: the header followed by the payload."""
    fields = _FIELDS.pack(VERSION, 0, 0, ledger_id, entry_id, lac, length)
    checksum = crc32.iscsi(payload, crc32.iscsi(fields))
    return b"".join((fields, _CHECKSUM.pack(checksum), payload))


def peek(data: bytes | memoryview) -> Envelope:
    """Parses the header without verifying the checksum. Raises DamagedEnvelope if it is short or unsupported."""
    return _parse(data)[0]


def verify(data: bytes | memoryview, ledger_id: int | None = None, entry_id: int | None = None) -> Envelope:
    """Verifies the whole envelope and returns its header. Raises DamagedEnvelope for the first mismatch."""
    envelope, stored = _parse(data)
    view = memoryview(data)
    computed = crc32.iscsi(view[HEADER_SIZE:], crc32.iscsi(view[: _FIELDS.size]))
    if computed != stored:
        raise DamagedEnvelope(f"the envelope has a wrong checksum (stored=`{stored:08x}` computed=`{computed:08x}`)")
    if ledger_id is not None and envelope.ledger_id != ledger_id:
        raise DamagedEnvelope(
            f"the envelope belongs to another ledger (wanted=`{ledger_id}` found=`{envelope.ledger_id}`)"
        )
    if entry_id is not None and envelope.entry_id != entry_id:
        raise DamagedEnvelope(
            f"the envelope belongs to another entry (wanted=`{entry_id}` found=`{envelope.entry_id}`)"
        )
    return envelope


def count_intact(envelopes: Sequence[bytes], ledger_id: int, first_entry: int) -> int:
    """Verifies consecutive entries like `verify`, and returns how many of them precede the first damaged one.

    If all are intact, no Python code runs for each entry.
    """
    sizes = list(map(len, envelopes))
    if sizes and min(sizes) >= HEADER_SIZE:
        payloads = map(_PAYLOAD_OF, envelopes if max(sizes) <= _COPIED_BYTES_MAX else map(_VIEW_OF, envelopes))
        checksums = map(crc32.iscsi, payloads, map(crc32.iscsi, map(_FIELDS_OF, envelopes)))
        expected = zip(repeat(VERSION << 24), repeat(ledger_id), count(first_entry), checksums)
        if all(map(eq, map(_IDENTITY.unpack_from, envelopes), expected)):
            return len(envelopes)
    for intact, data in enumerate(envelopes):
        try:
            verify(data, ledger_id, first_entry + intact)
        except DamagedEnvelope:
            return intact
    return len(envelopes)


def peek_intact(envelopes: Sequence[bytes]) -> list[Envelope]:
    """Returns the headers of envelopes that have been verified. No Python code runs for each entry."""
    return list(map(tuple.__new__, repeat(Envelope), map(_ENVELOPE.unpack_from, envelopes)))


def payload(data: bytes | memoryview) -> memoryview:
    """Returns a view of the bytes after the header. Raises DamagedEnvelope if the header is incomplete."""
    if len(data) < HEADER_SIZE:
        raise DamagedEnvelope(f"the envelope is shorter than its header (bytes=`{len(data)}`)")
    return memoryview(data)[HEADER_SIZE:]


def payloads(envelopes: Iterable[bytes]) -> Iterator[memoryview]:
    """Like `payload` for each of several verified envelopes."""
    return map(_PAYLOAD_OF, map(_VIEW_OF, envelopes))


def lacs(envelopes: Iterable[bytes]) -> Iterator[int]:
    """Returns the last add confirmed of each verified envelope."""
    return map(itemgetter(0), map(_LAC.unpack_from, envelopes))


def _parse(data: bytes | memoryview) -> tuple[Envelope, int]:
    """Returns the header and its stored checksum."""
    if len(data) < HEADER_SIZE:
        raise DamagedEnvelope(f"the envelope is shorter than its header (bytes=`{len(data)}`)")
    version, flags, reserved, ledger_id, entry_id, lac, length, stored = _HEADER.unpack_from(data)
    if version != VERSION:
        raise DamagedEnvelope(f"the envelope has an unknown version (version=`{version}`)")
    if flags or reserved:
        raise DamagedEnvelope(f"the envelope has unknown flags (flags=`{flags}` reserved=`{reserved}`)")
    return Envelope(ledger_id, entry_id, lac, length), stored
