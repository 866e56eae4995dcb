"""Drops messages from subscriptions according to the topic's TTL or backlog quota (see `backlog_quota.py`).

The messages are acknowledged for every subscription, whether or not it has consumers. The TTL does not drop messages
that queue consumers currently hold, and counts from the due time of a message that has one (`due_times.py`).

In a replicated topic, three rules keep the two copies equal:

1. Only the cluster that serves a subscription drops from it. The standby learns of a drop as of any acknowledgement.
2. Nothing is dropped from the link or from a shadow. These hidden subscriptions only stop *retaining* old messages, so
   that an outage cannot fill the disks. The link still sends every message that the shard stores, and so the peer
   never lacks a message that this cluster has. In a compacted topic they retain everything, because the peer would
   keep a key whose tombstone it has missed.
3. The age of a message counts from the time at which it was first published (`copied_ages.py`).
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import RANGE_MESSAGES_MAX, Cursor
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.shard.metrics import RetentionMetrics
from magnetar.shard.scheduling.due_times import DueTimes
from magnetar.shard.subscriptions.retention.copied_ages import CopiedAges
from magnetar.shard.subscriptions.subscription import Range, Subscription, ranges_around
from magnetar.wire.names import LINK, is_hidden, retains_messages


class Expiry:
    """Drops the old messages of one shard.

    Args:
        subscriptions: The subscriptions that have or had consumers. Other subscriptions have only a cursor.
        is_served: Returns whether this cluster serves the consumers of a subscription now.
        has_due_times: Returns whether the topic may have messages with a due time.

    Attributes:
        lost: The number of messages that each subscription has lost in this shard.
        lost_at: The event loop time at which a subscription last lost messages.
        copies_end: The offset from which on no message came from another cluster.
        on_link_loss: Called with the number of messages that were deleted before geo-replication had sent them.
        wake_link: Makes the link call `pass_deleted` as soon as it has no messages in flight.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        subscriptions: Mapping[str, Subscription],
        metrics: RetentionMetrics,
        is_served: Callable[[str], bool],
        has_due_times: Callable[[], bool],
    ) -> None:
        self._log = shard_log
        self._subscriptions = subscriptions
        self._metrics = metrics
        self._is_served = is_served
        self._has_due_times = has_due_times
        self._due_times: DueTimes | None = None
        self._ages: CopiedAges | None = None
        self._noted: tuple[int, RetentionRules, list[Range] | None] | None = None
        self.lost: dict[str, int] = {}
        self.lost_at = -math.inf
        self.copies_end = 0
        self.on_link_loss: Callable[[int], None] = lambda messages: None
        self.wake_link: Callable[[], None] = lambda: None

    def may_drop(self, name: str) -> bool:
        """Returns whether this cluster applies the TTL and the quota to a subscription (rules 1 and 2)."""
        return not is_hidden(name) and self._is_served(name)

    async def expire(self) -> set[str]:
        """Drops messages older than the TTL. Returns the subscriptions that lost messages. Raises LogReleased."""
        rules, end = self._log.keeping, self._log.end_offset
        if not rules.ttl_us:
            return set()
        floors = [cursor.floor for cursor in self._cursors()]
        if rules.compaction is None:
            floors += [max(cursor.floor, self.hidden_floor) for cursor in self.hidden_cursors()]
        floor, before_us, lost = min(floors, default=end), self._log.expiry_time_us() - rules.ttl_us, set[str]()
        with suppress(ReadFailed, OffsetTrimmed):  # The next round tries again.
            if floor < end and not self._log.is_younger(floor, before_us):
                offset, within = await self._find_expired(floor, before_us)
                lost = self.pass_below(offset, rules, spares_pending=True, within=within)
            if self.copies_end and (copies := await self._expired_copies(before_us)) and self._is_current(rules):
                edges = iter(copies ^ copies.shift(1))
                lost |= self._drop(self._cursors(), list(zip(edges, edges, strict=True)), spares_pending=True)
        return lost

    async def note_expired(self) -> None:
        """Finds the messages that are older than the TTL, for `drop_noted`. Raises LogReleased."""
        rules = self._log.keeping
        floor = min((cursor.floor for cursor in self._cursors()), default=self._log.end_offset)
        before_us = self._log.expiry_time_us() - rules.ttl_us
        if rules.ttl_us and floor < self._log.end_offset and not self._log.is_younger(floor, before_us):
            with suppress(ReadFailed, OffsetTrimmed):
                offset, within = await self._find_expired(floor, before_us)
                self._noted = offset, rules, within

    async def _find_expired(self, floor: int, before_us: int) -> tuple[int, list[Range] | None]:
        """Returns the end of the old messages, and the expired ranges among them unless all have expired."""
        offset, floor, known = await self._log.offset_at(before_us), max(floor, self._log.start_offset), self._due_times
        if not self._has_due_times():
            return offset, None
        if known is None or floor < known.first_offset or known.ttl_us != self._log.keeping.ttl_us:
            known = self._due_times = DueTimes(self._log, floor)
        return offset, await known.expired(floor, offset, before_us)

    def drop_noted(self, name: str) -> set[str]:
        """Drops from one subscription what `note_expired` has found. It does not wait, so it can precede delivery."""
        if self._noted is not None and (cursor := self._log.cursors.get(name)) is not None:
            with suppress(LogReleased):
                offset, rules, within = self._noted
                return self.pass_below(offset, rules, spares_pending=True, only=cursor, within=within)
        return set()

    def pass_below(
        self,
        offset: int,
        rules: RetentionRules,
        *,
        spares_pending: bool,
        only: Cursor | None = None,
        within: Sequence[Range] | None = None,
    ) -> set[str]:
        """Acknowledges everything below the offset for every subscription. Returns the ones that lost messages.

        Args:
            rules: The rules from which the offset was computed. If the policy has changed since, nothing is dropped.
            only: If given, only the subscription with this cursor loses messages.
            within: If given, only these ranges below the offset are acknowledged.
        """
        if not self._is_current(rules):
            return set()
        offset = min(offset, self._log.stable_offset)
        if rules.compaction is None and (only is None or is_hidden(only.name)) and self.hidden_cursors():
            self._log.hidden_floor = max(self._log.hidden_floor, offset)
        cursors = [one for one in self._cursors() if only is None or one is only]
        return self._drop(cursors, [(0, offset)] if within is None else within, spares_pending=spares_pending)

    def _is_current(self, rules: RetentionRules) -> bool:
        return rules == self._log.trimmer.refresh_rules()

    def _drop(self, cursors: Sequence[Cursor], ranges: Sequence[tuple[int, int]], *, spares_pending: bool) -> set[str]:
        lost = set()
        for cursor in cursors:
            name, before = cursor.name, cursor.backlog(self._log.end_offset)
            for first, end in ranges:
                if cursor.next_unacked(first) >= end:
                    continue
                if name in self._subscriptions:
                    self._subscriptions[name].pass_below(end, spares_pending=spares_pending, first=first)
                elif spares_pending and (leased := cursor.returned.leased(self._log.time_us())):
                    self._log.ack(name, ranges=ranges_around(leased, max(first, cursor.floor), end))
                elif first <= cursor.floor:
                    self._log.ack(name, floor=end)
                else:
                    starts = range(first, end, RANGE_MESSAGES_MAX)
                    self._log.ack(name, ranges=[(start, min(end, start + RANGE_MESSAGES_MAX)) for start in starts])
            if messages := before - cursor.backlog(self._log.end_offset):
                self._metrics.expired_messages.inc(messages)
                self._count(name, messages)
                lost.add(name)
        return lost

    def reserve_for(self, name: str, first: int, end: int) -> None:
        """Acknowledges republished dead letters in the other subscriptions, whose quotas must not count them."""
        with suppress(LogReleased):
            for other in (cursor.name for cursor in self._cursors() if cursor.name != name):
                if other in self._subscriptions:
                    self._subscriptions[other].pass_below(end, spares_pending=False, first=first)
                else:
                    self._log.ack(other, ranges=ranges_around((), first, end))

    def _count(self, name: str, messages: int) -> None:
        self.lost[name] = self.lost.get(name, 0) + messages
        self.lost_at = asyncio.get_running_loop().time()

    def _cursors(self) -> list[Cursor]:
        return [cursor for name, cursor in self._log.cursors.items() if self.may_drop(name)]

    # --- geo-replication ---

    def hidden_cursors(self) -> list[Cursor]:
        """Returns the cursors of the link and of the shadows that retain messages."""
        return [cursor for name, cursor in self._log.cursors.items() if is_hidden(name) and retains_messages(name)]

    @property
    def hidden_floor(self) -> int:
        """The offset below which hidden subscriptions retain nothing."""
        return max(self._log.hidden_floor, self._log.start_offset)

    @property
    def deleted_unsent(self) -> int:
        """The number of deleted messages that the link has not passed."""
        link = self._log.cursors.get(LINK)
        return 0 if link is None or link.floor >= self._log.start_offset else link.backlog(self._log.start_offset)

    def pass_deleted(self) -> bool:
        """Moves the link past deleted messages, and returns whether there were any. Raises LogReleased."""
        if messages := self.deleted_unsent:
            self._log.ack(LINK, floor=self._log.start_offset)
            self._count(LINK, messages)
            self.on_link_loss(messages)
        return bool(messages)

    def copy_stored(self, first_offset: int, end_offset: int, publish_time_us: int) -> None:
        """Notes a batch from another cluster. If it has expired on the way, it is dropped before it is delivered."""
        self.copies_end, ttl_us = end_offset, self._log.keeping.ttl_us
        if ttl_us and publish_time_us < self._log.expiry_time_us() - ttl_us:
            with suppress(LogReleased):
                self._drop(self._cursors(), [(first_offset, end_offset)], spares_pending=True)

    async def _expired_copies(self, before_us: int) -> BitMap64:
        # The standby searches for its replicated subscriptions too, so that it has the result after a failover.
        floors = [cursor.floor for name, cursor in self._log.cursors.items() if not is_hidden(name)]
        first = max(min(floors, default=self.copies_end), self._log.start_offset)
        if self._ages is None or first < self._ages.first_offset or self._ages.ttl_us != self._log.keeping.ttl_us:
            self._ages = CopiedAges(self._log, first)
        return await self._ages.expired(first, self.copies_end, before_us)
