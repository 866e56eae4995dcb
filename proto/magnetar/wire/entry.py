"""The payload of an entry in a shard's data ledger: batches from any producers, with offsets and a publish time.

The format is big-endian:

    kind u8 (1 messages, 2 control, 3 compacted, 4 lost, 5 tagged) | version u8 = 1 | batch count u16
    message count u32 | first offset u64 | publish time i64, microseconds UTC
    for each batch: batch length u32, selection length u32
    for each batch: its selection, its bytes

A selection is a bitmap of the messages in a batch that belong to the log (see `selection.py`). Only these messages have
offsets. They have consecutive offsets starting at the first offset. A control entry has no batches and uses no offsets.
Its first offset is the offset of the next message. A lost entry has no batches either. It is a placeholder for entries
of which every replica was lost, and covers the offsets of the messages in them.

A tagged entry is an entry of messages in which some batches belong to transactions. It ends with the tag of each batch
(see `tags.py`), which is all zeros for a batch outside a transaction.

A compacted entry holds the messages that compaction has left of several entries. Its message count is the number of
offsets that it covers, and its publish time is that of its last offset. It may have no batch. After the header follow:

    for each batch: first offset u64, publish time i64, batch length u32, selection length u32, selection, bytes

Here each message of a batch has an offset, and the selection lists the messages that are present (see `sparse.py`).
"""

import struct
from collections.abc import Iterable, Sequence
from enum import IntEnum
from itertools import accumulate
from typing import NamedTuple

from magnetar.wire import batch, selection
from magnetar.wire.tags import NO_TAG, TAG_BYTES

VERSION = 1
BATCH_COUNT_MAX = 0xFFFF
OFFSET_MAX = (1 << 63) - 1
OFFSETS_PER_ENTRY_MAX = (1 << 32) - 1

_HEADER = struct.Struct(">BBHIQq")
_LENGTHS = struct.Struct(">II")
_COMPACTED_BATCH = struct.Struct(">QqII")
_BATCH_START = struct.Struct(">3sxI8xI")
"""The magic number with the version, the length and the count in a batch's header."""
_BATCH_FORM = struct.pack(">HB", batch.MAGIC, batch.VERSION)

HEADER_SIZE = _HEADER.size
BATCH_OVERHEAD = _LENGTHS.size
"""Bytes that each batch adds to an entry, in addition to the batch itself and its selection."""

VIEWED_BYTES_MIN = 64 << 10
"""A batch of at least this size that is alone in its entry is returned as a view rather than copied.

Other batches are copied. For a small batch, a view costs more than a copy, and a view of one batch among several would
keep all of them in memory.
"""


class MalformedEntry(ValueError):
    """The bytes are not a valid payload of a data ledger entry. The error message gives the reason."""


class EntryKind(IntEnum):
    MESSAGES = 1
    CONTROL = 2
    COMPACTED = 3
    LOST = 4
    TAGGED = 5


_MESSAGES = int(EntryKind.MESSAGES)
_COMPACTED = int(EntryKind.COMPACTED)
_TAGGED = int(EntryKind.TAGGED)
_WITH_BATCHES = (_MESSAGES, _TAGGED)
_KINDS = frozenset(map(int, EntryKind))


class EntryInfo(NamedTuple):
    """The header of an entry."""

    kind: EntryKind
    first_offset: int
    message_count: int
    publish_time_us: int
    batch_count: int

    @property
    def end_offset(self) -> int:
        """The offset after the entry's last message."""
        return self.first_offset + self.message_count


class EntryBatch(NamedTuple):
    """A batch as stored in an entry. Its `count` selected messages have offsets starting at `first_offset`.

    After compaction, some of these messages may be placeholders. `present` is the selection of the other messages.
    """

    first_offset: int
    count: int  # type: ignore[assignment]  # of messages; hides tuple.count, which a batch does not need
    batch: bytes | memoryview
    selection: bytes = selection.ALL
    present: bytes = b""

    @property
    def end_offset(self) -> int:
        """The offset after the batch's last message."""
        return self.first_offset + self.count

    @property
    def present_end(self) -> int:
        """The offset after the last message that is present."""
        return self.first_offset + (int.from_bytes(self.present, "little").bit_length() or self.count)


class BatchColumns(NamedTuple):
    """The batches of consecutive entries.

    Attributes:
        bounds: The first offset of each batch, followed by the end offset of the last.
        times: The publish time of each batch in microseconds.
        first_batches: The index of each entry's first batch.
        selections: The selections that are not ALL, by the index of their batch.
    """

    bounds: list[int]
    batches: list[bytes | memoryview]
    times: list[int]
    first_batches: list[int]
    selections: dict[int, bytes]


TimedBatch = tuple[EntryBatch, int]
"""A batch and its publish time in microseconds."""


def encode_entry(
    first_offset: int, publish_time_us: int, batches: Sequence[tuple[bytes, bytes, int]], tags: Sequence[bytes] = ()
) -> bytes:
    """Encodes an entry.

    Each item of `batches` holds a batch, its selection, and the number of selected messages. `tags` is empty, or has
    a tag or empty bytes for each batch. Raises ValueError if there are no batches or too many.
    """
    if not 1 <= len(batches) <= BATCH_COUNT_MAX:
        raise ValueError(
            f"the entry is empty or has too many batches (batches=`{len(batches)}` max=`{BATCH_COUNT_MAX}`)"
        )
    message_count = 0
    lengths: list[bytes] = []
    parts: list[bytes] = []
    for data, chosen, count in batches:
        message_count += count
        lengths.append(_LENGTHS.pack(len(data), len(chosen)))
        parts += (chosen, data)
    if first_offset + message_count > OFFSET_MAX:
        raise ValueError(f"the shard has run out of offsets (first_offset=`{first_offset}` messages=`{message_count}`)")
    if tags:
        parts += [tag or NO_TAG for tag in tags]
    header = _HEADER.pack(
        _TAGGED if tags else _MESSAGES, VERSION, len(batches), message_count, first_offset, publish_time_us
    )
    return b"".join([header, *lengths, *parts])


def encode_control(first_offset: int, publish_time_us: int) -> bytes:
    """Encodes a control entry, which has no messages."""
    return _HEADER.pack(EntryKind.CONTROL, VERSION, 0, 0, first_offset, publish_time_us)


def encode_lost(first_offset: int, end_offset: int, publish_time_us: int) -> bytes:
    """Encodes an entry that replaces entries whose messages are lost, or a control entry if the range is empty."""
    if first_offset == end_offset:
        return encode_control(first_offset, publish_time_us)
    return _HEADER.pack(EntryKind.LOST, VERSION, 0, end_offset - first_offset, first_offset, publish_time_us)


def encode_compacted(first_offset: int, end_offset: int, publish_time_us: int, batches: Sequence[TimedBatch]) -> bytes:
    """Encodes an entry that covers a range of offsets, in which only the messages of these batches are left."""
    covered = end_offset - first_offset
    parts: list[bytes | memoryview] = [
        _HEADER.pack(_COMPACTED, VERSION, len(batches), covered, first_offset, publish_time_us)
    ]
    for one, time_us in batches:
        assert not one.selection, "brokers store only whole batches"
        parts += _COMPACTED_BATCH.pack(one.first_offset, time_us, len(one.batch), len(one.present)), one.present
        parts.append(one.batch)
    return b"".join(parts)


def split_compacted(payload: bytes | memoryview) -> list[TimedBatch]:
    """Returns the batches of a compacted entry. Raises MalformedEntry."""
    info, view, position = peek_entry(payload), memoryview(payload), HEADER_SIZE
    batches: list[TimedBatch] = []
    offset = info.first_offset
    for _ in range(info.batch_count):
        if position + _COMPACTED_BATCH.size > len(view):
            raise MalformedEntry(f"a batch in the entry is truncated (end=`{position}` bytes=`{len(view)}`)")
        first_offset, time_us, batch_size, present_size = _COMPACTED_BATCH.unpack_from(view, position)
        batch_at = position + _COMPACTED_BATCH.size + present_size
        position = batch_at + batch_size
        present, data = bytes(view[batch_at - present_size : batch_at]), bytes(view[batch_at:position])
        _count(data, present)
        if first_offset < offset:
            raise MalformedEntry(f"the batches of the entry overlap (offset=`{first_offset}`)")
        batches.append((EntryBatch(first_offset, batch.count_of(data), data, present=present), time_us))
        offset = batches[-1][0].end_offset
    if position != len(view) or offset > info.end_offset:
        raise MalformedEntry(f"the batches do not match the entry header (end=`{position}` bytes=`{len(view)}`)")
    return batches


def peek_entry(payload: bytes | memoryview) -> EntryInfo:
    """Parses only the header. Raises MalformedEntry."""
    if len(payload) < HEADER_SIZE:
        raise MalformedEntry(f"the entry is shorter than its header (bytes=`{len(payload)}`)")
    kind, version, batch_count, message_count, first_offset, publish_time_us = _HEADER.unpack_from(payload)
    if version != VERSION or kind not in _KINDS:
        raise MalformedEntry(f"the entry has an unknown format (kind=`{kind}` version=`{version}`)")
    if message_count < batch_count or ((kind in _WITH_BATCHES) != (batch_count > 0) and kind != _COMPACTED):
        raise MalformedEntry(
            f"the entry has inconsistent counts (kind=`{kind}` batches=`{batch_count}` messages=`{message_count}`)"
        )
    if not batch_count and ((message_count > 0) == (kind == EntryKind.CONTROL) or len(payload) != HEADER_SIZE):
        raise MalformedEntry(
            f"an entry without batches has an invalid count or size (kind=`{kind}` messages=`{message_count}` "
            f"bytes=`{len(payload)}`)"
        )
    if first_offset + message_count > OFFSET_MAX:
        raise MalformedEntry(
            f"the entry's offsets are out of range (first_offset=`{first_offset}` messages=`{message_count}`)"
        )
    return EntryInfo(EntryKind(kind), first_offset, message_count, publish_time_us, batch_count)


def split_entry(payload: bytes | memoryview) -> tuple[EntryInfo, list[EntryBatch]]:
    """Returns the header, and the batches with their offsets. Raises MalformedEntry."""
    info = peek_entry(payload)
    if not info.batch_count:
        return info, []
    if info.kind == _COMPACTED:
        return info, [one for one, _ in split_compacted(payload)]
    bounds, batches, _, _, selections = split_entries([payload])
    return info, [
        EntryBatch(bounds[at], bounds[at + 1] - bounds[at], data, selections.get(at, selection.ALL))
        for at, data in enumerate(batches)
    ]


def split_entries(entries: Iterable[bytes | memoryview], start: int = 0) -> BatchColumns:
    """Returns the batches of one or more consecutive entries of the kinds MESSAGES and TAGGED. Raises MalformedEntry.

    The payload of each entry begins at position `start`. Only the length and the count in each batch's header are
    checked. The checksum of the whole entry (see `envelope.py`) already protects the other bytes.
    """
    _, batches, times, first_batches, selections = columns = BatchColumns([], [], [], [], {})
    firsts, ends, lengths_at = [], [], start + HEADER_SIZE
    try:
        for data in entries:
            kind, version, batch_count, messages, first_offset, time_us = _HEADER.unpack_from(data, start)
            if version != VERSION or kind not in _WITH_BATCHES or not batch_count:
                raise MalformedEntry(f"the entry has an unknown format (kind=`{kind}` version=`{version}`)")
            firsts.append(first_offset)
            ends.append(first_offset + messages)
            first_batches.append(len(batches))
            at = lengths_at + batch_count * BATCH_OVERHEAD
            source = memoryview(data) if batch_count == 1 and len(data) - at >= VIEWED_BYTES_MIN else bytes(data)
            for size, selection_size in _LENGTHS.iter_unpack(source[lengths_at:at]):
                if selection_size:
                    selections[len(batches)] = bytes(source[at : (at := at + selection_size)])
                batches.append(source[at : (at := at + size)])
                times.append(time_us)
            if (at + batch_count * TAG_BYTES if kind == _TAGGED else at) != len(data):
                raise MalformedEntry(f"the batches do not match the entry header (end=`{at}` bytes=`{len(data)}`)")
    except struct.error:
        raise MalformedEntry("the entry's header or its batch lengths are truncated") from None
    bounds = columns.bounds
    bounds += accumulate(_counts(batches, selections), initial=firsts[0])
    if firsts != list(map(bounds.__getitem__, first_batches)) or ends != [*firsts[1:], bounds[-1]]:
        raise MalformedEntry(
            f"the batches do not match the offsets in the entry headers (first_offset=`{firsts[0]}` "
            f"messages=`{bounds[-1] - firsts[0]}` counted=`{ends[-1] - firsts[0]}`)"
        )
    if bounds[-1] > OFFSET_MAX:
        raise MalformedEntry(f"the entry's offsets are out of range (end_offset=`{bounds[-1]}`)")
    return columns


def _counts(batches: Sequence[bytes | memoryview], selections: dict[int, bytes]) -> Sequence[int]:
    """Returns the number of selected messages in each batch. Raises MalformedEntry."""
    sizes = tuple(map(len, batches))
    if not selections and min(sizes) >= batch.HEADER_SIZE:
        forms, lengths, counts = zip(*map(_BATCH_START.unpack_from, batches), strict=True)
        if lengths == sizes and set(forms) == {_BATCH_FORM} and 0 < min(counts) <= max(counts) <= batch.COUNT_MAX:
            return counts
    return [_count(data, selections.get(at, selection.ALL)) for at, data in enumerate(batches)]


def tags_of(payload: bytes | memoryview, batch_count: int) -> list[bytes]:
    """Returns the tag of each batch of a tagged entry that `split_entry` has accepted. A missing tag is empty."""
    data = bytes(payload[-batch_count * TAG_BYTES :])
    tags = (data[at : at + TAG_BYTES] for at in range(0, len(data), TAG_BYTES))
    return [b"" if tag == NO_TAG else tag for tag in tags]


def _count(data: bytes | memoryview, chosen: bytes) -> int:
    try:
        count = selection.count_of(chosen, batch.count_of(data))
    except (batch.MalformedBatch, selection.InvalidSelection) as error:
        raise MalformedEntry(f"the entry contains a damaged batch: {error}") from error
    if count == 0:
        raise MalformedEntry(f"the entry contains a batch with no selected messages (bytes=`{len(data)}`)")
    return count
