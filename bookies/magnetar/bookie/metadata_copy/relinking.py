"""Decides how the merged ledgers that a backup lacks replace the segments that it names.

A merge deletes its inputs, so an older backup names ledgers that may be gone. A merged ledger has the same entries, and
its record says which offsets it holds.

1. A ledger is used only if it was merged after the backup, and with no other restore in between. Otherwise its offsets
   could belong to other messages.
2. A ledger that reaches beyond the closed segments extends the log, and replaces the ledger that was open. That is
   allowed only while the shard has received no message since the restore.
3. A ledger replaces segments from its end backwards, a few in each transaction. Meanwhile it is listed as a shortened
   segment, so the list is valid after every step. Any bookie can therefore continue the work of another.
4. A segment is never replaced by the result of an earlier merge, which a bookie with an older copy may offer.
5. A segment that compaction may have written is never replaced. A bookie that starts late would otherwise bring back a
   merged ledger that compaction has deleted since the restore.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from magnetar.metadata.model.records import EPOCHS_SKIPPED, LedgerRecord, Segment, ShardRecord, ShardState

Page = tuple[Segment, ...]


class Step(NamedTuple):
    """One transaction. `linked` is the segment that it adds, and `unlinked` has the ids of the ledgers to delete."""

    record: ShardRecord
    pages: Sequence[Page]
    linked: Segment | None = None
    unlinked: Sequence[int] = ()


def merged_since_backup(record: ShardRecord, ledgers: Iterable[LedgerRecord]) -> list[Segment]:
    """Returns the segments of the ledgers that rule 1 allows, highest offsets first. `record` is the restored one."""
    if not record.restored_ends or record.state is ShardState.DELETING:
        return []
    restores = record.offset_reuses // EPOCHS_SKIPPED - record.restored_ends[-1].skips
    found = [one.merged for one in ledgers if one.merged and one.offset_reuses // EPOCHS_SKIPPED == restores]
    later = (segment for segment in found if segment.merge > record.compaction.merges)
    return sorted(later, key=lambda segment: (segment.end_offset, segment.merge), reverse=True)


def extension(
    record: ShardRecord,
    pages: Sequence[Page],
    merged: Sequence[Segment],
    closed_later: Collection[Segment],
    deleted: Collection[int],
) -> Step | None:
    """Returns the next step of rule 2, or None.

    Args:
        closed_later: The segments that the shard had when the metadata was lost.
        deleted: Has the id of the shard's `next_ledger` if that ledger did not exist anymore by then.
    """
    closed = tuple(segment for segment in record.segments if segment.messages)
    open_ids = [segment.ledger_id for segment in record.segments[len(closed) :]]
    end, restored = closed[-1].end_offset if closed else record.start_offset, record.restored_ends[-1]
    if restored.offset is not None and (restored.offset != end or open_ids or record.next_ledger):
        return None

    def holding(offset: int) -> Segment | None:
        found = (segment for segment in merged if segment.first_offset <= offset < segment.end_offset)
        return max(found, key=lambda segment: segment.merge, default=None)

    is_next_deleted = record.next_ledger in deleted
    whole = holding(end)
    if whole is None and is_next_deleted:
        # The open ledger was too large to be merged, but the ledger that followed it was not.
        whole = next((one for one in closed_later if one.ledger_id in open_ids and holding(one.end_offset)), None)
    if whole is None or not (whole.first_offset < end or open_ids or is_next_deleted):
        return None
    new = _from(whole, end, max([whole.first_time_us, *(segment.first_time_us for segment in closed[-1:])]))
    unlinked = [ledger_id for ledger_id in open_ids if ledger_id != whole.ledger_id]
    ends = (*record.restored_ends[:-1], replace(restored, offset=None))
    after = replace(record, segments=(*closed, new), restored_ends=ends)
    if is_next_deleted and holding(whole.end_offset) is None:
        after, unlinked = replace(after, next_ledger=0), [*unlinked, record.next_ledger]
    return Step(after, pages, new, unlinked)


def replacement(record: ShardRecord, pages: Sequence[Page], whole: Segment, count_max: int) -> Step | None:
    """Returns the next step of rule 3 for one merged ledger, or None. A step deletes at most `count_max` ledgers."""

    def is_replaced(segment: Segment) -> bool:
        is_compacted = not segment.merge and segment.first_offset < record.compaction.rewritten_to
        return segment.first_offset >= whole.first_offset and segment.merge < whole.merge and not is_compacted

    if (restored_end := record.restored_ends[-1].offset) is not None and whole.end_offset > restored_end:
        return None  # The later offsets may have other messages by now.
    lists = [*pages, record.segments]
    number = next((n for n, listed in enumerate(lists) if listed and listed[-1].end_offset >= whole.end_offset), -1)
    listed = lists[number]
    end = next((at + 1 for at, one in enumerate(listed) if one.messages and one.end_offset == whole.end_offset), 0)
    if not end:
        return None
    first = last = end - (listed[end - 1].ledger_id == whole.ledger_id)
    while first > max(0, last - count_max) and is_replaced(listed[first - 1]):
        first -= 1
    if first < last:
        new = _from(whole, listed[first].first_offset, listed[first].first_time_us)
        lists[number] = (*listed[:first], new, *listed[end:])
        unlinked = [segment.ledger_id for segment in listed[first:last]]
        return Step(replace(record, segments=lists[-1]), lists[:-1], new, unlinked)
    if first == 0 and number > 0 and is_replaced(lists[number - 1][-1]):
        # The ledger crosses the end of a page, so the shard's owner had dissolved all pages from that one on.
        return Step(replace(record, segments=(*pages[-1], *record.segments), pages=record.pages - 1), pages[:-1])
    return None


def _from(whole: Segment, offset: int, time_us: int) -> Segment:
    """Returns the part of a ledger's segment from the offset on. Its size is an estimate."""
    messages = whole.end_offset - offset
    size_bytes, trimmed = whole.bytes * messages // whole.messages, offset - whole.first_offset
    return replace(
        whole, first_offset=offset, first_time_us=time_us, messages=messages, bytes=size_bytes, trimmed=trimmed
    )
