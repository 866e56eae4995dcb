"""Decides which neighbouring segments are merged, and when.

1. A *group* has GROUP_MIN to GROUP_MAX closed segments of one list (a page or the shard record). It is no larger than
   `segment_bytes`, and no member weighs more than the others together, so a byte is rewritten only a few times.
2. A group spans at most a quarter of its age, so the number of segments grows with the logarithm of the log's age. It
   spans at most an eighth of the retention, which limits the bytes that stay after their messages were dropped.
3. The time of a segment's last message is not recorded, so the first time of the next segment stands for it. The last
   segment of a list is therefore never merged.
4. Segments that will soon be deleted are left alone, as is a segment that a trim has shortened.
5. Segments that compaction may have rewritten are left alone. A restore replaces segments with the merged ledger that
   holds their offsets, so that ledger must lack no message.
6. Some shards are not merged at all. Compaction joins segments itself, tiering takes them off the bookies, and erasure
   needs the bytes of dropped messages to be deleted.

All periods are multiples of `segment_s`.

Pure: this module does no I/O.
"""

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.managed_log.segments.chain import SEGMENTS_PER_PAGE
from magnetar.managed_log.segments.compaction import RETENTION_PARTS
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.model.records import Segment, ShardRecord, ShardState

GROUP_MIN = 4
GROUP_MAX = 16
AGE_PARTS = 4
AGE_SEGMENTS_MIN = 4
"""A group is at least this many times `segment_s` old."""
SOON_SEGMENTS = 24
"""A segment is deleted *soon* if less than this many times `segment_s` is left."""
SEGMENT_WEIGHT_BYTES = 16 << 10
"""The weight of a segment is its size plus this, because the time to rewrite a tiny segment is not due to its bytes."""
NEVER_US = 1 << 63


@dataclass(frozen=True, slots=True)
class MergeLimits:
    """The limits for the groups of one shard.

    Attributes:
        first_offset: No group has messages below this offset.
        end_offset: No group has messages from this offset on.
        life_us: The age at which messages below `expiring_below` are dropped, or 0 if there is no such age.
    """

    segment_us: int
    size_bytes: int
    first_offset: int = 0
    end_offset: int = NEVER_US
    life_us: int = 0
    expiring_below: int = NEVER_US


class Group(NamedTuple):
    segments: Sequence[Segment]
    due_us: int


def limits_of(
    record: ShardRecord,
    rules: RetentionRules,
    settings: LogSettings,
    floor: int | None = None,
    stable_offset: int = NEVER_US,
    *,
    by_default: bool = False,
) -> MergeLimits | None:
    """Returns None if the shard is not merged. `floor` and `by_default` are as in `droppable_below`."""
    is_tiered = rules.offload_after_us is not None
    if rules.compaction is not None or is_tiered or rules.erases or record.state is ShardState.DELETING:
        return None
    kept_us = rules.kept_us(settings.default_retention_us, subscribed=floor is not None and not by_default)
    first = max(record.archived_below, record.kept_from, record.compaction.rewritten_to)
    return MergeLimits(
        settings.segment_us,
        min(settings.segment_bytes, rules.retention_bytes // RETENTION_PARTS or settings.segment_bytes),
        first_offset=max(first, floor or 0) if kept_us == 0 else first,
        end_offset=stable_offset,
        life_us=kept_us or rules.ttl_us,
        expiring_below=NEVER_US if floor is None or rules.ttl_us else floor,
    )


def next_group(listed: Sequence[Segment], limits: MergeLimits, now_us: int, skipped: Container[int] = ()) -> Group:
    """Returns the oldest and longest group that is due, or else the next one to become due, or else an empty group.

    Args:
        skipped: The ids of ledgers that no group may contain.
    """
    best = Group((), NEVER_US)
    for first in range(len(listed) - GROUP_MIN):
        for group in _groups(listed[first : first + GROUP_MAX + 1], limits, now_us, skipped):
            if group.due_us <= now_us or group.due_us < best.due_us:
                best = group
            if group.due_us > now_us:
                break  # Longer groups are due even later.
        if best.due_us <= now_us:
            break
    return best


def _groups(listed: Sequence[Segment], limits: MergeLimits, now_us: int, skipped: Container[int]) -> Iterator[Group]:
    """Yields the groups that begin with the first segment, shortest first."""
    head, size_bytes, largest_bytes = listed[0], 0, 0
    if head.first_offset < limits.first_offset or head.trimmed:
        return
    expires = limits.life_us and head.end_offset <= limits.expiring_below
    latest_us = head.first_time_us + limits.life_us - SOON_SEGMENTS * limits.segment_us if expires else NEVER_US
    for count in range(1, len(listed)):
        last, until_us = listed[count - 1], listed[count].first_time_us
        size_bytes, largest_bytes = size_bytes + last.bytes, max(largest_bytes, last.bytes)
        span_us = until_us - head.first_time_us
        due_us = until_us + max(AGE_PARTS * span_us, AGE_SEGMENTS_MIN * limits.segment_us)
        if not until_us or last.ledger_id in skipped or last.end_offset > limits.end_offset:
            return
        if size_bytes > limits.size_bytes or 0 < limits.life_us < RETENTION_PARTS * span_us:
            return
        if max(due_us, now_us) > latest_us:
            return
        if count >= GROUP_MIN and 2 * largest_bytes <= size_bytes + (count - 2) * SEGMENT_WEIGHT_BYTES:
            yield Group(listed[:count], due_us)


def may_dissolve(record: ShardRecord, page: Sequence[Segment]) -> bool:
    """Returns whether the segments of the last page return to the shard record, where they can join later segments."""
    return len(page) + len(record.segments) <= SEGMENTS_PER_PAGE * 3 // 4
