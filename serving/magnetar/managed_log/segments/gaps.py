"""Converts ledger entries to the form in which the log returns entries, and finds the offsets without messages.

An offset has no message if compaction has removed the message, or if the message's transaction was aborted.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterable, Sequence

from pyroaring import BitMap64

from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.wire import envelope, selection
from magnetar.wire.entry import (
    EntryBatch,
    EntryKind,
    encode_compacted,
    peek_entry,
    split_compacted,
    split_entry,
    tags_of,
)

_ABSENT = re.compile(b"\0+")


class CompactedEntry(StoredEntry):
    """A part of an entry with gaps: a batch with the removed offsets before it, or only removed offsets."""

    __slots__ = ()


class TaggedEntry(StoredEntry):
    """An entry with batches of transactions. `tags` has the tag of each batch, or empty bytes if it has none."""

    __slots__ = ("tags",)

    def __init__(
        self, first_offset: int, end_offset: int, time_us: int, batches: Sequence[EntryBatch], tags: Sequence[bytes]
    ) -> None:
        super().__init__(first_offset, end_offset, time_us, batches)
        self.tags = tags


def stored_entries(payload: bytes | memoryview) -> list[StoredEntry]:
    """Returns consecutive entries that cover the offsets of a ledger entry. Raises MalformedEntry.

    A compacted entry becomes several entries, because its batches have different publish times.
    """
    if not payload or payload[0] != EntryKind.COMPACTED:
        info, batches = split_entry(payload)
        if info.kind is EntryKind.TAGGED:
            tags = tags_of(payload, info.batch_count)
            return [TaggedEntry(info.first_offset, info.end_offset, info.publish_time_us, batches, tags)]
        return [StoredEntry(info.first_offset, info.end_offset, info.publish_time_us, batches)]
    info = peek_entry(payload)
    entries: list[StoredEntry] = []
    offset = info.first_offset
    for batch, time_us in split_compacted(payload):
        entries.append(CompactedEntry(offset, batch.end_offset, time_us, (batch,)))
        offset = batch.end_offset
    if offset < info.end_offset:
        entries.append(CompactedEntry(offset, info.end_offset, info.publish_time_us, ()))
    return entries


def committed(entries: Iterable[StoredEntry], start: int, end: int, aborted: BitMap64) -> list[StoredEntry]:
    """Returns the entries with gaps in place of their aborted batches, and without the batches from `end` on.

    Parts that end at or before the offset `start` are omitted. `end` must not be inside a batch.
    """
    found: list[StoredEntry] = []
    for entry in entries:
        if entry.first_offset >= end:
            break
        if entry.end_offset <= end and not any(batch.first_offset in aborted for batch in entry.batches):
            found.append(entry)
            continue
        offset, entry_end = entry.first_offset, min(entry.end_offset, end)
        for batch in entry.batches:
            if batch.first_offset < end and batch.first_offset not in aborted:
                found.append(CompactedEntry(offset, batch.end_offset, entry.publish_time_us, (batch,)))
                offset = batch.end_offset
        if offset < entry_end:
            found.append(CompactedEntry(offset, entry_end, entry.publish_time_us, ()))
    return [entry for entry in found if entry.end_offset > start]


def is_tagged(data: bytes | memoryview) -> bool:
    """Returns whether the entry in this envelope has batches of transactions."""
    return envelope.payload(data)[0] == EntryKind.TAGGED


def without_aborted(data: bytes | memoryview, aborted: BitMap64) -> bytes | memoryview:
    """Returns the envelope of an entry as it is archived: as a compacted entry if it has aborted batches.

    Readers of the archive then need no knowledge of transactions. Raises MalformedEntry.
    """
    if not is_tagged(data):
        return data
    info, batches = split_entry(envelope.payload(data))
    kept = [(batch, info.publish_time_us) for batch in batches if batch.first_offset not in aborted]
    if len(kept) == len(batches):
        return data
    outer, payload = (
        envelope.peek(data),
        encode_compacted(info.first_offset, info.end_offset, info.publish_time_us, kept),
    )
    return envelope.encode(outer.ledger_id, outer.entry_id, outer.lac, outer.length, payload)


def gaps_in(entries: Iterable[StoredEntry]) -> list[tuple[int, int]]:
    """Returns the ascending, half-open ranges of the offsets whose messages were compacted away or aborted."""
    gaps: list[tuple[int, int]] = []
    for entry in entries:
        if isinstance(entry, CompactedEntry):
            first = entry.batches[0].first_offset if entry.batches else entry.end_offset
            if entry.first_offset < first:
                gaps.append((entry.first_offset, first))
            for batch in entry.batches:
                if batch.present:
                    runs = _ABSENT.finditer(selection.to_mask(batch.present, batch.count))
                    gaps += [(first + run.start(), first + run.end()) for run in runs]
    return gaps
