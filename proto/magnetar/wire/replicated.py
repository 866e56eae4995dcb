"""The format of a replicated batch, which geo-replication has copied from another cluster.

An *origin* identifies a topic in one cluster, and a message's *position* is its offset at the origin. The offsets of a
slot only grow through all splits and merges, so origin, slot and position identify a message in every cluster.

A replicated batch has the value 1 in the reserved header byte 15, and uses these header fields differently:

    producer_id: the origin (12 bytes), the first slot u16 and the last slot u16
    epoch: flags (u8), and the id of the shard at the origin (u56) or 0 if it is not known
    previous: the publish time at the origin, in microseconds since the epoch, UTC
    last: the last position that the batch covers

The batch has all messages that the origin's batch has in these slots. If their positions are not the `count` positions
that end at `last`, the first extension is ORIGIN. It holds the number of covered positions (u32) and a selection of
them (see `selection.py`). Consumers need these fields only for the original ids of the messages.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

from magnetar.wire import batch as batches
from magnetar.wire import selection
from magnetar.wire.batch import ORIGIN, BatchHeader, MalformedBatch

ORIGIN_BYTES = 12
SHARD_ID_BITS = 56

AMBIGUOUS = 1
"""Flag for a batch whose original ids may also be the ids of other messages in this cluster."""

PERIODIC = 2
"""Flag for a periodic message."""

_MARK_AT = 15
_ID_AT = 24
_ID = struct.Struct(f">{ORIGIN_BYTES}sHH")
_SOURCE = struct.Struct(f">B8s{ORIGIN_BYTES}sHHQqq")
_COVERED = struct.Struct(">I")
_SLOT_SIZE = 2


class Source(NamedTuple):
    """Where a replicated batch comes from. It covers the positions first_position <= p < end_position in its slots."""

    origin: bytes
    first_slot: int
    last_slot: int
    first_position: int
    end_position: int
    publish_time_us: int
    shard_id: int = 0
    flags: int = 0


def is_replicated(data: bytes | memoryview) -> bool:
    """Returns whether the batch was copied from another cluster. The data must contain a whole header."""
    return data[_MARK_AT] == 1


def origin_of(data: bytes | memoryview) -> bytes:
    """Returns the origin of a replicated batch, or empty bytes for a batch that was published in this cluster."""
    return bytes(data[_ID_AT : _ID_AT + ORIGIN_BYTES]) if data[_MARK_AT] == 1 else b""


def source_of(data: bytes | memoryview, header: BatchHeader | None = None) -> Source:
    """Returns the source of a replicated batch. Raises MalformedBatch."""
    header = header or batches.parse_header(data, check=False)
    origin, first_slot, last_slot = _ID.unpack(header.producer_id)
    covered, _ = _coverage(data, header, header.count)
    if not is_replicated(data) or not first_slot <= header.min_slot <= header.max_slot <= last_slot:
        raise MalformedBatch(f"the batch is not a replicated batch of its slots (slots=`{first_slot}-{last_slot}`)")
    flags, shard_id = divmod(header.epoch, 1 << SHARD_ID_BITS)
    end = header.last + 1
    return Source(origin, first_slot, last_slot, end - covered, end, header.previous, shard_id, flags)


def original_ids(data: bytes | memoryview, header: BatchHeader, count: int = 0) -> tuple[int, Sequence[int]] | None:
    """Returns the shard and the offsets of the originals, or None if the local ids apply. Raises MalformedBatch.

    If the data is a delivered part, `count` is that of the stored batch, and the offsets are too.
    """
    flags, shard_id = divmod(header.epoch, 1 << SHARD_ID_BITS)
    if not is_replicated(data) or not shard_id or flags & AMBIGUOUS:
        return None
    return shard_id, positions_of(data, header, count)


def positions_of(data: bytes | memoryview, header: BatchHeader | None = None, count: int = 0) -> Sequence[int]:
    """Returns the position of each message of a replicated batch, in ascending order. Raises MalformedBatch."""
    header = header or batches.parse_header(data, check=False)
    covered, chosen = _coverage(data, header, count or header.count)
    positions = range(header.last + 1 - covered, header.last + 1)
    return list(compress(positions, selection.to_mask(chosen, covered))) if chosen else positions


def origin_extension(source: Source, positions: Sequence[int]) -> tuple[int, bytes]:
    """Returns the extension that must come first in a batch whose messages have these ascending positions."""
    first, covered = source.first_position, source.end_position - source.first_position
    return ORIGIN, _COVERED.pack(covered) + selection.from_indices(covered, [one - first for one in positions])


def with_source(data: bytes | memoryview, source: Source) -> bytes:
    """Returns a verified batch as a replicated batch. It must already have ORIGIN if it needs that extension."""
    origin, first_slot, last_slot, _, end_position, time_us, shard_id, flags = source
    epoch = flags << SHARD_ID_BITS | shard_id
    between = bytes(data[_MARK_AT + 1 : _ID_AT])
    fields = _SOURCE.pack(1, between, origin, first_slot, last_slot, epoch, max(time_us, 0), end_position - 1)
    return batches.overwritten(data, _MARK_AT, fields)


def own_extensions(data: bytes | memoryview, header: BatchHeader) -> list[tuple[int, bytes]]:
    """Returns the extensions that a copy of any batch keeps. Raises MalformedBatch.

    A copy keeps neither the extension that replication has added, nor the fingerprints of idempotency keys.
    """
    found = [one for one in batches.extensions(data, header) if one[0] != batches.IDEMPOTENCY]
    return found[1:] if is_replicated(data) and has_origin_extension(data, header) else found


def has_origin_extension(data: bytes | memoryview, header: BatchHeader) -> bool:
    """Returns whether the first extension is ORIGIN."""
    at = _extensions_at(header)
    return at < header.body_offset and int.from_bytes(data[at : at + 2], "big") == ORIGIN


def _extensions_at(header: BatchHeader) -> int:
    return batches.HEADER_SIZE + (header.count * _SLOT_SIZE if header.keyed else 0)


def _coverage(data: bytes | memoryview, header: BatchHeader, count: int) -> tuple[int, bytes]:
    """Returns how many positions the batch covers, and the selection of those that its messages have."""
    if not has_origin_extension(data, header):
        return count, selection.ALL
    value = batches.extensions(data, header)[0][1]
    covered, chosen = int.from_bytes(value[: _COVERED.size], "big"), value[_COVERED.size :]
    try:
        is_valid = covered <= header.last + 1 and selection.count_of(chosen, covered) == count
    except selection.InvalidSelection:
        is_valid = False
    if not is_valid:
        raise MalformedBatch(f"the positions of the replicated batch do not match its messages (covered=`{covered}`)")
    return covered, chosen
