"""Retention: computes a shard's trim offset and the time of the next check.

1. Messages that a subscription has not acknowledged are retained.
2. `retention_us` and `retention_bytes` retain messages even after all subscriptions have acknowledged them. If both are
   set, a message is dropped when it is too old or when `retention_bytes` of data follow it.
3. The *default* retains each message for `default_us`, or for the TTL if that is shorter. It applies to a topic for
   which no retention is set. It also applies while there is no subscription, so that a short retention does not drop
   the messages of the first one. If rule 2 retains the message for longer, rule 2 applies. `retention_bytes` limits
   the size of the log in this case too.
4. Messages that were deleted by request (Kafka's DeleteRecords) are dropped regardless of the retention rules.
5. Only whole segments are dropped, so up to one extra segment is retained. A merged segment is dropped in parts, which
   span about as much time as the segments that it has replaced (`cutting/cuts.py`).
6. A hidden subscription counts for rule 1, but not for rule 3. Otherwise, a topic without subscriptions would lose its
   messages as soon as geo-replication has copied them. The TTL and the quota limit what it retains.
7. While disks are short, a topic for which no retention is set *yields* finished messages (`broker/retention/`).

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.managed_log.segments.chain import boundary_before
from magnetar.managed_log.segments.compaction import CompactionRules
from magnetar.metadata.model.records import Segment

LOOK_AGAIN_US = 24 * 3600 * 1_000_000
"""The longest interval between checks of an idle log with messages.

The check is needed because the broker may have missed a change to the retention rules or the subscriptions.
"""

LOOK_AGAIN_LEAST_US = 600 * 1_000_000
"""The shortest interval between two TTL checks of an idle log.

Publish times are estimates that can be too early. Without a minimum, the log would be reopened again and again for a
message that has not expired yet.
"""


LOCAL_RETENTION_US = 4 * 3600 * 1_000_000


@dataclass(frozen=True, slots=True)
class RetentionRules:
    """The retention settings of a topic. A value of 0 disables a rule. See `RetentionPolicy`.

    Attributes:
        exact_retention: Whether `retention_us` limits the age of messages even if there is no subscription.
        offload_after_us: The age at which segments are uploaded. `TieringPolicy` describes this field and the fields
            that follow. None means never.
        compaction: None unless the topic is compacted.
        erases: Whether the bytes of dropped messages must leave the bookies.
        drops_finished: Whether a retention of 0 was set, or the topic is an internal one.
        is_kafka_default: Whether `retention_us` is only the default of topics with partitions.
    """

    retention_us: int = 0
    retention_bytes: int = 0
    ttl_us: int = 0
    quota_bytes: int = 0
    drops_oldest: bool = False
    expire_subscriptions_us: int = 0
    exact_retention: bool = False
    offload_after_us: int | None = None
    local_retention_us: int = LOCAL_RETENTION_US
    local_bytes: int = 0
    compaction: CompactionRules | None = None
    erases: bool = False
    drops_finished: bool = False
    is_kafka_default: bool = False

    @property
    def has_default(self) -> bool:
        """Whether nothing in the policy says how long finished messages are kept."""
        is_set = self.drops_finished or (self.retention_us and not self.is_kafka_default)
        return not (is_set or self.retention_bytes or self.erases or self.compaction)

    @property
    def keeps_acknowledged(self) -> bool:
        return bool(self.retention_us or self.retention_bytes)

    @property
    def drops_backlog(self) -> bool:
        """Whether subscriptions can lose messages that they have not acknowledged."""
        return bool(self.ttl_us or (self.quota_bytes and self.drops_oldest))

    def kept_us(self, default_us: int, *, subscribed: bool) -> int | None:
        """Returns how long messages that no subscription needs are retained, or None if only the size is limited."""
        if self.retention_bytes and not self.retention_us:
            return None
        if subscribed or (self.exact_retention and self.retention_us):
            return self.retention_us
        return max(self.retention_us, min(default_us, self.ttl_us or default_us))


DEFAULT_RULES = RetentionRules()


class Yielding(NamedTuple):
    """Which finished messages a log gives up for disk space.

    Attributes:
        before_us: Messages that were published before this time go, if they are below `groups_floor`.
        groups_floor: The offset that all Kafka groups have passed.
        forced_before_us: Messages that were published before this time go even if a group has not read them.
    """

    before_us: int
    groups_floor: int
    forced_before_us: int


@dataclass(frozen=True, slots=True)
class OldestSegments:
    """The oldest segments of a log.

    Attributes:
        next_time_us: An upper bound on the time of the last write to these segments, or 0 if it is not known.
        spare_bytes: The bytes in the whole log that no subscription needs.
        kept_from: The offset below which messages were deleted by request.
    """

    segments: Sequence[Segment]
    next_time_us: int = 0
    spare_bytes: int = 0
    kept_from: int = 0


def droppable_below(
    oldest: OldestSegments,
    floor: int | None,
    rules: RetentionRules,
    default_us: int,
    now_us: int,
    *,
    by_default: bool = False,
) -> int:
    """Returns the offset below which messages may be dropped.

    `floor` is the offset below which no subscription needs messages, or None if there is no subscription.
    `by_default` is true if rule 3 applies although there are subscriptions.
    """
    subscribed = floor is not None and not by_default
    if floor is not None and subscribed and not rules.keeps_acknowledged:
        return floor
    boundary = _below_size(oldest, rules.retention_bytes) if rules.retention_bytes else 0
    kept_us = rules.kept_us(default_us, subscribed=subscribed)
    if kept_us is not None:
        boundary = max(boundary, boundary_before(oldest.segments, now_us - kept_us, oldest.next_time_us))
    boundary = max(boundary, oldest.kept_from)
    return boundary if floor is None else min(boundary, floor)


def yielded_below(oldest: OldestSegments, finished_to: int, yielding: Yielding) -> int:
    """Returns the offset below which rule 7 drops messages. `finished_to` must not exceed any subscription's floor."""
    passed = min(boundary_before(oldest.segments, yielding.before_us, oldest.next_time_us), yielding.groups_floor)
    forced = boundary_before(oldest.segments, yielding.forced_before_us, oldest.next_time_us)
    return min(finished_to, max(passed, forced))


def _below_size(oldest: OldestSegments, kept_bytes: int) -> int:
    boundary, spare_bytes = 0, oldest.spare_bytes
    for segment in oldest.segments:
        spare_bytes -= segment.bytes
        if segment.messages == 0 or spare_bytes < kept_bytes:
            break
        boundary = segment.end_offset
    return boundary


def is_full(held_bytes: int, rules: RetentionRules, *, was_full: bool) -> bool:
    """Returns whether the backlog exceeds its quota, so that producers must wait. They resume when 10% is free."""
    return held_bytes > (rules.quota_bytes * 9 // 10 if was_full else rules.quota_bytes)


@dataclass(frozen=True, slots=True)
class ClosedLog:
    """The facts about a closed log that determine its next retention check.

    Attributes:
        floor: The same as in `droppable_below`.
        last_time_us: The publish time of the last message, or 0 if it is not known.
        unacked_time_us: The approximate publish time of the first message that a subscription has not acknowledged, or
            0 if there is none.
        evicted: The messages that are only in the archive, as one segment, if there are any.
        by_default: The same as in `droppable_below`.
    """

    segments: Sequence[Segment]
    floor: int | None = None
    last_time_us: int = 0
    unacked_time_us: int = 0
    evicted: Sequence[Segment] = ()
    by_default: bool = False


def look_again_us(closed: ClosedLog, rules: RetentionRules, default_us: int, now_us: int) -> int:
    """Returns the time at which to reopen the log, because messages may then need to be dropped or expired by TTL."""
    due_us = [now_us + LOOK_AGAIN_US]
    kept_us = rules.kept_us(default_us, subscribed=closed.floor is not None and not closed.by_default)
    if closed.segments:
        oldest, *later = closed.segments
        until_us = later[0].first_time_us if later else closed.last_time_us or oldest.first_time_us
        if kept_us is not None and (closed.floor is None or (kept_us and closed.floor >= oldest.end_offset)):
            due_us.append(until_us + kept_us)
    for evicted in closed.evicted:
        if kept_us is not None and (closed.floor is None or (kept_us and closed.floor >= evicted.end_offset)):
            due_us.append(max(evicted.first_time_us + kept_us, now_us + LOOK_AGAIN_LEAST_US))
    if rules.ttl_us and closed.unacked_time_us:
        due_us.append(max(closed.unacked_time_us + rules.ttl_us, now_us + LOOK_AGAIN_LEAST_US))
    return min(due_us)
