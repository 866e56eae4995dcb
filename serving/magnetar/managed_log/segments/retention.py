"""Up to where a shard's log may be dropped, and when that is worth another look. Pure.

1. What a subscription has not acknowledged is kept.
2. Below that, `retention_us` and `retention_bytes` keep more. If both are set, a message is dropped when it is too old,
   and also when so many bytes follow it.
3. Without any subscription no message is acknowledged. Each is kept for `unsubscribed_us`, or for the TTL if that is
   shorter, and then as long as retention says. `retention_bytes` limits these, too.
4. What was deleted by request is dropped whatever retention says.
5. Only whole segments are dropped, so up to a segment more than that is kept.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from magnetar.managed_log.segments.chain import boundary_before
from magnetar.metadata.model.records import Segment

LOOK_AGAIN_US = 24 * 3600 * 1_000_000
"""An idle log with messages is opened at least so often: the rules may have changed, or subscriptions were missed."""

LOOK_AGAIN_LEAST_US = 600 * 1_000_000
"""For the TTL, the least time between two looks: it is known only about when a message was published."""


@dataclass(frozen=True, slots=True)
class RetentionRules:
    """What the user has set for a topic; 0 = no such rule. See `RetentionPolicy`.

    exact_retention   without a subscription, too, messages are kept no longer than `retention_us`
    """

    retention_us: int = 0
    retention_bytes: int = 0
    ttl_us: int = 0
    quota_bytes: int = 0
    drops_oldest: bool = False
    expire_subscriptions_us: int = 0
    exact_retention: bool = False

    @property
    def keeps_acknowledged(self) -> bool:
        return bool(self.retention_us or self.retention_bytes)

    def kept_us(self, unsubscribed_us: int, *, subscribed: bool) -> int | None:
        """For how long messages that no subscription needs are kept; None: as long as `retention_bytes` have room."""
        if self.retention_bytes and not self.retention_us:
            return None
        if subscribed or (self.exact_retention and self.retention_us):
            return self.retention_us
        return max(self.retention_us, min(unsubscribed_us, self.ttl_us or unsubscribed_us))


DEFAULT_RULES = RetentionRules()


@dataclass(frozen=True, slots=True)
class OldestSegments:
    """The oldest segments of a log.

    next_time_us   bounds from above when the last of them was written to; 0 = not known
    spare_bytes    of the whole log, that no subscription needs
    kept_from      what is below was deleted by request
    """

    segments: Sequence[Segment]
    next_time_us: int = 0
    spare_bytes: int = 0
    kept_from: int = 0


def droppable_below(
    oldest: OldestSegments, floor: int | None, rules: RetentionRules, unsubscribed_us: int, now_us: int
) -> int:
    """Messages below this offset may be dropped. `floor`: no subscription needs anything below; None: there is none."""
    if floor is not None and not rules.keeps_acknowledged:
        return floor
    boundary = _below_size(oldest, rules.retention_bytes) if rules.retention_bytes else 0
    kept_us = rules.kept_us(unsubscribed_us, subscribed=floor is not None)
    if kept_us is not None:
        boundary = max(boundary, boundary_before(oldest.segments, now_us - kept_us, oldest.next_time_us))
    boundary = max(boundary, oldest.kept_from)
    return boundary if floor is None else min(boundary, floor)


def _below_size(oldest: OldestSegments, kept_bytes: int) -> int:
    boundary, spare_bytes = 0, oldest.spare_bytes
    for segment in oldest.segments:
        spare_bytes -= segment.bytes
        if segment.messages == 0 or spare_bytes < kept_bytes:
            break
        boundary = segment.end_offset
    return boundary


def is_full(held_bytes: int, rules: RetentionRules, *, was_full: bool) -> bool:
    """Whether producers have to wait, because a subscription has left so much. They go on when a tenth is free."""
    return held_bytes > (rules.quota_bytes * 9 // 10 if was_full else rules.quota_bytes)


def offset_within(bytes_above: Callable[[int], int], floor: int, end: int, kept_bytes: int) -> int:
    """The first offset, from the floor to the end, above which the log has at most so many bytes."""
    return floor + bisect_left(range(floor, end), True, key=lambda offset: bytes_above(offset) <= kept_bytes)


@dataclass(frozen=True, slots=True)
class ClosedLog:
    """What is known of a log that was closed. `floor`: as in `droppable_below`.

    last_time_us      publish time of its last message; 0 = not known
    unacked_time_us   about that of the first one that a subscription has not acknowledged; 0 = there is none
    """

    segments: Sequence[Segment]
    floor: int | None = None
    last_time_us: int = 0
    unacked_time_us: int = 0


def look_again_us(closed: ClosedLog, rules: RetentionRules, unsubscribed_us: int, now_us: int) -> int:
    """When to open the log, because messages may have to be dropped or acknowledged by then."""
    due_us = [now_us + LOOK_AGAIN_US]
    if closed.segments:
        oldest, *later = closed.segments
        until_us = later[0].first_time_us if later else closed.last_time_us or oldest.first_time_us
        kept_us = rules.kept_us(unsubscribed_us, subscribed=closed.floor is not None)
        if kept_us is not None and (closed.floor is None or (kept_us and closed.floor >= oldest.end_offset)):
            due_us.append(until_us + kept_us)
    if rules.ttl_us and closed.unacked_time_us:
        due_us.append(max(closed.unacked_time_us + rules.ttl_us, now_us + LOOK_AGAIN_LEAST_US))
    return min(due_us)
