"""Decides when a shard is compacted, which segments are rewritten together, and when tombstones expire.

Compaction removes each message that a later message with the same key supersedes. It keeps this invariant: no message
below `compacted_to` has an older message with the same key, in the shard or in its ancestors (the shards from which it
was split or merged). The messages from that offset on are *dirty*.

A tombstone can be removed only after all older messages of its key are gone, or the key would return. A tombstone's
retention therefore counts from the time at which `compacted_to` passed the tombstone. A *mark* records that time.

A partition keeps its last message even if that is an expired tombstone. Programs such as Faust restore a table by
reading until they receive the message before the end offset.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from magnetar.metadata.model.records import CompactionState, Segment, TimestampBounds, TombstoneMark

DAY_US = 24 * 3600 * 1_000_000
MAX_LAG_BEYOND_LAG_US = 7 * DAY_US
MARKS_MAX = 16
RETENTION_PARTS = 8
"""Tombstones, and messages in joined segments, outlive their retention by at most the retention divided by this."""

JOINED_MAX = 8
"""The maximum number of segments that one new segment replaces."""


@dataclass(frozen=True, slots=True)
class SegmentLimits:
    """When the active segment of a partition ends (`active_segment.py`). The defaults are those of Kafka.

    Attributes:
        age_us: The age of its first batch at which the segment ends without an append, or None if it never does.
    """

    span_us: int = 7 * DAY_US
    size_bytes: int = 1 << 30
    age_us: int | None = None


@dataclass(frozen=True, slots=True)
class CompactionRules:
    """The compaction settings of a topic. See `RetentionPolicy`. `active` is None unless the topic has partitions."""

    lag_us: int = 0
    max_lag_us: int = MAX_LAG_BEYOND_LAG_US
    ratio: float = 0.5
    tombstone_retention_us: int = DAY_US
    active: SegmentLimits | None = None


def exceeds_ratio(dirty_bytes: int, clean_bytes: int, rules: CompactionRules, dirty_bytes_min: int) -> bool:
    """Returns whether enough of a shard is dirty to justify reading all of it."""
    return dirty_bytes >= dirty_bytes_min and dirty_bytes >= rules.ratio * (dirty_bytes + clean_bytes)


def expired_below(state: CompactionState, rules: CompactionRules, now_us: int) -> int:
    """Returns the offset below which the remaining tombstones have expired, or 0 if none has."""
    return max((mark.offset for mark in state.marks if mark.time_us + rules.tombstone_retention_us < now_us), default=0)


def purgeable_below(offset: int, state: CompactionState, rules: CompactionRules, end_offset: int) -> int:
    """Returns the offset below which a round removes tombstones once those below `offset` have expired, or 0."""
    if rules.active is None or offset < end_offset:
        return offset
    return end_offset - 1 if state.purged_to < end_offset - 1 else 0


def after_round(
    state: CompactionState, compacted_to: int, purged_to: int, tombstones_at_us: int, rules: CompactionRules
) -> CompactionState:
    """Returns the state after a complete round.

    Args:
        purged_to: The offset below which the round removed all tombstones.
        tombstones_at_us: The current time if the round found tombstones among the dirty messages, and otherwise 0.
    """
    marks = [mark for mark in state.marks if mark.offset > purged_to]
    if tombstones_at_us:
        step_us = max(1, rules.tombstone_retention_us // RETENTION_PARTS)
        time_us = -(-tombstones_at_us // step_us) * step_us
        if marks and (marks[-1].time_us >= time_us or len(marks) == MARKS_MAX):
            time_us = max(time_us, marks.pop().time_us)
        marks.append(TombstoneMark(compacted_to, time_us))
    if rules.active is not None:  # The mark of a partition's last message stays, and must not start further rounds.
        state = replace(state, purged_to=max(state.purged_to, purged_to))
    return replace(state, compacted_to=compacted_to, marks=tuple(marks))


def first_group(segments: Sequence[Segment], end: int, bytes_max: int, span_us: int) -> Sequence[Segment]:
    """Returns the leading segments that become one segment. The first segment must be closed and begin below `end`.

    Args:
        span_us: If not 0, the limit on the time between the first and the last write to the joined segments. Retention
            deletes only whole segments.
    """
    count, size_bytes = 1, segments[0].bytes
    for position in range(1, min(len(segments), JOINED_MAX)):
        segment = segments[position]
        size_bytes += segment.bytes
        if not segment.messages or segment.first_offset >= end or size_bytes > bytes_max:
            break
        until_us = segments[position + 1].first_time_us if position + 1 < len(segments) else 0
        if span_us and not 0 < until_us <= segments[0].first_time_us + span_us:
            break
        count += 1
    return segments[:count]


def joined(group: Sequence[Segment], ledger_id: int, size_bytes: int) -> Segment:
    """Returns the segment that replaces the group. It covers the same offsets and times."""
    first, bounds = group[0], [segment.timestamps for segment in group if segment.timestamps is not None]
    timestamps = None
    if len(bounds) == len(group):
        timestamps = TimestampBounds(max(one.max_ms for one in bounds), max(one.ahead_ms for one in bounds))
    offsets = group[-1].end_offset - first.first_offset
    return Segment(ledger_id, first.first_offset, first.first_time_us, offsets, size_bytes, timestamps)


def replaced(segments: Sequence[Segment], group: Sequence[Segment], new: Segment) -> tuple[Segment, ...] | None:
    """Returns the segments with the group replaced, or None if they do not contain the whole group."""
    at = next((position for position, segment in enumerate(segments) if segment == group[0]), None)
    if at is None or tuple(segments[at : at + len(group)]) != tuple(group):
        return None
    return (*segments[:at], new, *segments[at + len(group) :])
