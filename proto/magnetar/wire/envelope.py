"""The envelope: a ledger entry with its header and checksum. The same bytes are sent, stored, read and verified.

The header is big-endian and has 40 bytes:

    version u8 = 1 | flags u8 = 0 | reserved u16 = 0 | ledger_id u64 | entry_id u64 | lac i64 | length u64 | crc32c u32

The payload follows. The checksum covers everything else: the 36 bytes before it and the payload. All replicas of an
entry must be identical byte for byte, so the format allows only one encoding: flags and reserved must be zero, and
other values are rejected.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from fastcrc import crc32

HEADER_SIZE = 40
VERSION = 1

_FIELDS = struct.Struct(">BBHQQqQ")
_CHECKSUM = struct.Struct(">I")
_HEADER = struct.Struct(">BBHQQqQI")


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


def payload(data: bytes | memoryview) -> memoryview:
    """Returns a view of the bytes after the header. Raises DamagedEnvelope if the header is incomplete."""
    if len(data) < HEADER_SIZE:
        raise DamagedEnvelope(f"the envelope is shorter than its header (bytes=`{len(data)}`)")
    return memoryview(data)[HEADER_SIZE:]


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
