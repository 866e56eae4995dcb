"""Changes the entries that a restore copies. Most entries are copied as they are.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Callable, Iterator

from magnetar.broker.undo.cursors import Outcome
from magnetar.managed_log.segments.gaps import gaps_in, stored_entries
from magnetar.wire.entry import (
    OFFSETS_PER_ENTRY_MAX,
    EntryKind,
    MalformedEntry,
    encode_compacted,
    encode_entry,
    encode_lost,
    peek_entry,
    split_compacted,
    split_entry,
    tags_of,
)


def clipped(payload: bytes, first: int, end: int) -> bytes | None:
    """Returns the part of an entry that lies in a range of offsets, or None if there is none. Raises MalformedEntry."""
    info = peek_entry(payload)
    low, high = max(first, info.first_offset), min(end, info.end_offset)
    if low >= high:
        return None
    if low > first:
        raise MalformedEntry(f"the ledger does not hold the offset (offset=`{first}`)")
    if (low, high) == (info.first_offset, info.end_offset):
        return payload
    if info.kind is EntryKind.LOST:
        return encode_lost(low, high, info.publish_time_us)
    # Only compaction joins segments into entries that cross their boundaries, and no batch crosses one.
    timed = split_compacted(payload) if info.kind is EntryKind.COMPACTED else None
    batches = [(one, time_us) for one, time_us in timed or () if one.first_offset < high and one.end_offset > low]
    if timed is None or any(one.first_offset < low or one.end_offset > high for one, _ in batches):
        raise MalformedEntry(f"a batch crosses the boundary of a segment (offset=`{info.first_offset}`)")
    later = [time_us for one, time_us in timed if one.end_offset >= high]
    return encode_compacted(low, high, later[0] if later else info.publish_time_us, batches)


def shifted(payload: bytes, shift: int) -> bytes:
    """Adds `shift` to the offsets of an entry that has no tags."""
    if not shift:
        return payload
    info = peek_entry(payload)
    first, end, time_us = info.first_offset + shift, info.end_offset + shift, info.publish_time_us
    if info.kind is EntryKind.LOST:
        return encode_lost(first, end, time_us)
    if info.kind is EntryKind.COMPACTED:
        timed = [(one._replace(first_offset=one.first_offset + shift), at) for one, at in split_compacted(payload)]
        return encode_compacted(first, end, time_us, timed)
    _, batches = split_entry(payload)
    return encode_entry(first, time_us, [(bytes(one.batch), one.selection, one.count) for one in batches])


def removed_offsets(payload: bytes) -> int:
    """Returns the number of the entry's offsets whose messages compaction has removed."""
    return sum(end - first for first, end in gaps_in(stored_entries(payload)))


def placeholders(first: int, end: int, time_us: int) -> Iterator[bytes]:
    """Yields the entries that stand for lost messages. Consumers skip them."""
    for offset in range(first, end, OFFSETS_PER_ENTRY_MAX):
        yield encode_lost(offset, min(end, offset + OFFSETS_PER_ENTRY_MAX), time_us)


def only_committed(payload: bytes, outcome_of: Callable[[int], Outcome]) -> tuple[bytes, Counter[Outcome]]:
    """Returns the committed batches of a tagged entry, and how many messages had each outcome.

    The result has no tags, because the restored shard knows nothing of these transactions.
    """
    info, batches = split_entry(payload)
    kept, counts = [], Counter[Outcome]()
    for batch, tag in zip(batches, tags_of(payload, info.batch_count), strict=True):
        outcome = outcome_of(batch.first_offset) if tag else Outcome.COMMITTED
        counts[outcome] += batch.count
        if outcome is Outcome.COMMITTED:
            kept.append((batch, info.publish_time_us))
    if len(kept) == len(batches):
        parts = [(bytes(batch.batch), batch.selection, batch.count) for batch in batches]
        return encode_entry(info.first_offset, info.publish_time_us, parts), counts
    return encode_compacted(info.first_offset, info.end_offset, info.publish_time_us, kept), counts
