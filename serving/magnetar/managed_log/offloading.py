"""Decides what a shard uploads and evicts, and how the range of its archive changes.

A shard's *archive* is the range of numbered objects that hold its uploaded segments. To *evict* a segment is to remove
it from the bookies while it stays in the archive. `offloading_task.py` has the steps.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from magnetar.managed_log.segments.retention import OldestSegments, RetentionRules, droppable_below
from magnetar.metadata.model.records import Archive, Segment, ShardRecord, ShardState

BLOCK_LEVELS = 21
"""A header has timestamp bounds for blocks of up to 2^20 objects."""
UNKNOWN_MS = (1 << 63) - 1


class Header(Protocol):
    """The fields of an object's header that the shard's record summarizes."""

    number: int
    first_offset: int
    end_offset: int
    first_time_us: int
    last_time_us: int
    bytes_before: int
    payload_bytes: int


def is_due(segment: Segment, rules: RetentionRules, now_us: int) -> bool:
    """Returns whether the policy asks for an upload of the segment. A segment's age counts from its first message."""
    if rules.offload_after_us is None or not segment.messages:
        return False
    return not rules.offload_after_us or segment.first_time_us + rules.offload_after_us <= now_us


def is_fully_archived(record: ShardRecord) -> bool:
    """Returns whether the shard will never have anything more to upload."""
    is_uploaded = not record.segments or record.archived_below >= record.segments[-1].end_offset
    return record.state is ShardState.SEALED and is_uploaded


def part_bytes(segment_bytes: int, part_bytes_max: int) -> int:
    """Returns the part size that divides a segment into as few equal parts as possible."""
    parts = max(1, -(-segment_bytes // part_bytes_max))
    return -(-segment_bytes // parts)


def block_maxima(number: int, max_ms: int, previous: Sequence[int]) -> list[int]:
    """Returns an object's `ArchiveHeader.block_max_ms`.

    `previous` is the previous object's value, or empty if unknown.
    """
    before = [*previous, *[UNKNOWN_MS] * BLOCK_LEVELS]
    return [max(max_ms, before[level]) if number % (1 << level) else max_ms for level in range(BLOCK_LEVELS)]


def evictable_below(oldest: OldestSegments, archive: Archive, rules: RetentionRules, now_us: int) -> int:
    """Returns the offset below which segments may be evicted. `oldest.spare_bytes` is the size on bookies."""
    if not archive:
        return 0
    if not rules.local_retention_us or archive.end_time_us + rules.local_retention_us < now_us:
        return archive.end_offset
    local = RetentionRules(rules.local_retention_us, rules.local_bytes)
    return droppable_below(oldest, archive.end_offset, local, 0, now_us)


def evicted_part(record: ShardRecord, local: Sequence[Segment]) -> tuple[Segment, ...]:
    """Describes the messages that are only in the archive as one segment, if there are any."""
    archive = record.archive
    if record.log_start == record.start_offset:
        return ()
    both = [one for one in local if one.messages and one.first_offset < archive.end_offset]
    twice = sum(one.bytes * min(one.messages, archive.end_offset - one.first_offset) // one.messages for one in both)
    messages = record.start_offset - archive.start_offset
    return (Segment(0, archive.start_offset, archive.start_time_us, messages, max(0, archive.size_bytes - twice)),)


# --- changes of the range ---


def with_object(record: ShardRecord, header: Header, topic_created_us: int) -> Archive | None:
    """Returns the archive after the commit of a verified object, or None if that is not the archive's next object."""
    archive = record.archive
    if header.number != archive.next:
        return None
    if not archive and header.end_offset <= record.start_offset:
        return emptied(archive, skipped=1)  # The object's segment has been trimmed.
    if header.first_offset != record.archived_below or header.first_offset < record.compaction.rewritten_to:
        return None
    if not archive:
        archive = replace(beginning_with(archive, header), topic_created_us=topic_created_us)
    return replace(
        archive,
        next=header.number + 1,
        end_offset=header.end_offset,
        end_time_us=header.last_time_us,
        end_bytes=header.bytes_before + header.payload_bytes,
    )


def beginning_with(archive: Archive, header: Header) -> Archive:
    return replace(
        archive,
        first=header.number,
        start_offset=header.first_offset,
        start_time_us=header.first_time_us,
        start_bytes=header.bytes_before,
    )


def emptied(archive: Archive, skipped: int = 0) -> Archive:
    number = archive.next + skipped
    return replace(archive, first=number, next=number, start_offset=archive.end_offset, start_bytes=archive.end_bytes)


def after_trim(record: ShardRecord, offset: int, rules: RetentionRules) -> Archive:
    """Returns the archive after the segments below the offset were trimmed from the bookies.

    A trim that ends within the archive leaves the archive unchanged, because finding the new first object would require
    reading the object store. A trim beyond the archive's end skips one object number, because an upload of the trimmed
    messages may have stored an object under that number without committing it. That object is then below the archive's
    `first` number, so the sweeper (`broker/tier/sweep.py`) deletes it.
    """
    if offset < record.archived_below or (not record.archive.next and rules.offload_after_us is None):
        return record.archive
    return emptied(record.archive, skipped=int(offset > record.archived_below))
