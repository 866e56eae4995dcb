"""The batch extension PULSAR, which keeps what a Send of a Pulsar client has beyond the columns of a batch.

    flags u8 | first sequence i64 | highest sequence i64 | envelope size u32 | envelope
    [one sequence i64 for each message]                   if they are not consecutive
    [one size u32 for each message, then the extras]      if any message has extras

All numbers are big-endian. Any native producer can add an extension, so its content is never trusted.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from io import BytesIO
from typing import NamedTuple

from magnetar.wire.batch import CHUNK, DELIVER_AT, PRODUCER_ID_SIZE, PULSAR, MalformedBatch, extension_of

DUE_TIME = struct.Struct(">q")
"""The content of the extension DELIVER_AT, in microseconds since the epoch."""

CHUNK_PLACE = struct.Struct(">II")
"""The content of the extension CHUNK: the index of the chunk, and the number of chunks in its message."""

ENCRYPTED_PROPERTY = "magnetar.pulsar.encrypted"
"""The property of a message whose payload a Pulsar producer has encrypted."""

_HEAD = struct.Struct(">BqqI")
_COMPLETE, _DEDUPLICATED, _SEQUENCES, _EXTRAS = 1, 2, 4, 8


class SendDetails(NamedTuple):
    """The content of the extension.

    Attributes:
        envelope: An encoded `Envelope` with the fields that describe the whole Send.
        sequences: The client's sequence id of each message.
        extras: For each message, an encoded `Item` with the fields that no column holds. Empty if none has any.
        is_complete: Whether the batch still has all the messages of the Send.
        is_deduplicated: Whether the Send counts toward its producer's sequence marks.
    """

    envelope: bytes
    sequences: Sequence[int]
    highest_sequence: int
    extras: Sequence[bytes] = ()
    is_complete: bool = True
    is_deduplicated: bool = False


def encode_details(details: SendDetails) -> bytes:
    sequences, count, first = details.sequences, len(details.sequences), details.sequences[0]
    flags = details.is_complete * _COMPLETE | details.is_deduplicated * _DEDUPLICATED
    parts = [details.envelope]
    if count > 1 and list(sequences) != list(range(first, first + count)):
        flags |= _SEQUENCES
        parts.append(struct.pack(f">{count}q", *sequences))
    if any(details.extras):
        flags |= _EXTRAS
        parts += struct.pack(f">{count}I", *map(len, details.extras)), *details.extras
    return _HEAD.pack(flags, first, details.highest_sequence, len(details.envelope)) + b"".join(parts)


def decode_details(data: bytes, count: int) -> SendDetails:
    """Decodes the extension of a batch with `count` messages. Raises MalformedBatch."""
    read = BytesIO(data).read
    try:
        flags, first, highest, size = _HEAD.unpack(read(_HEAD.size))
        envelope = read(size)
        sequences = struct.unpack(f">{count}q", read(8 * count)) if flags & _SEQUENCES else range(first, first + count)
        sizes = struct.unpack(f">{count}I", read(4 * count)) if flags & _EXTRAS else ()
    except struct.error:
        raise MalformedBatch(f"the details of a Pulsar message are truncated (bytes=`{len(data)}`)") from None
    extras = list(map(read, sizes))
    if len(envelope) != size or sum(map(len, extras)) != sum(sizes) or sequences[-1] >= 1 << 63:
        raise MalformedBatch(f"the details of a Pulsar message are damaged (bytes=`{len(data)}`)")
    return SendDetails(envelope, sequences, highest, extras, bool(flags & _COMPLETE), bool(flags & _DEDUPLICATED))


def plain_details(data: bytes) -> tuple[bytes, int] | None:
    """Returns the envelope and the sequence id of a complete Send of one message, or None if it has further details."""
    if len(data) < _HEAD.size:
        return None
    flags, first, _, size = _HEAD.unpack_from(data)
    is_plain = flags & ~_DEDUPLICATED == _COMPLETE and len(data) == _HEAD.size + size
    return (data[_HEAD.size :], first) if is_plain else None


class ExtensionSlicer:
    """Gives each part of a batch its extensions. The constructor raises MalformedBatch."""

    def __init__(self, found: Sequence[tuple[int, bytes]], count: int) -> None:
        self._others = [one for one in found if one[0] != PULSAR]
        data = dict(found).get(PULSAR)
        self._details = None if data is None else decode_details(data, count)

    def of(self, indices: Sequence[int], mask: bytes = b"") -> list[tuple[int, bytes]]:
        """Returns the extensions for these messages. Where the mask has 0, a message becomes a placeholder."""
        if (whole := self._details) is None:
            return self._others
        present = zip(indices, mask or b"\1" * len(indices), strict=True)
        part = whole._replace(
            sequences=[whole.sequences[index] for index in indices],
            extras=whole.extras and [whole.extras[index] if is_present else b"" for index, is_present in present],
            is_complete=whole.is_complete and len(indices) == len(whole.sequences) and 0 not in mask,
        )
        return [*self._others, (PULSAR, encode_details(part))]


def is_send(batch: bytes | memoryview) -> bool:
    """Returns whether a validated batch has all the messages of one Send."""
    data = extension_of(batch, PULSAR)
    return len(data) >= _HEAD.size and bool(data[0] & _COMPLETE)


def chunk_place(batch: bytes | memoryview) -> tuple[int, int]:
    """Returns the content of a validated batch's extension CHUNK, or (0, 0) if the batch is not a chunk."""
    data = extension_of(batch, CHUNK)
    return CHUNK_PLACE.unpack(data) if len(data) == CHUNK_PLACE.size else (0, 0)


def deliver_at_us(batch: bytes | memoryview) -> int:
    """Returns when queues may deliver the messages of a validated batch, or 0 if they are not delayed."""
    data = extension_of(batch, DELIVER_AT)
    return max(DUE_TIME.unpack(data)[0], 0) if len(data) == DUE_TIME.size else 0


def mark_ids(producer_id: bytes) -> list[bytes]:
    """Returns the two ids under which a shard's producer table has a producer's *sequence marks*.

    The marks are the maxima of the first and of the highest sequence ids of the producer's stored Sends.
    """
    return [blake2b(producer_id, digest_size=PRODUCER_ID_SIZE, person=one).digest() for one in (b"first", b"highest")]


def sequence_marks(producer_id: bytes, found: Sequence[tuple[int, bytes]]) -> Iterable[tuple[bytes, int]]:
    """Returns the id and the value of each mark that a batch with these extensions raises."""
    for kind, data in found:
        if kind == PULSAR and len(data) >= _HEAD.size and data[0] & _DEDUPLICATED:
            return zip(mark_ids(producer_id), _HEAD.unpack_from(data)[1:3], strict=True)
    return ()
