"""The backlog quota of a shard: how many bytes its slowest subscription may leave unacknowledged.

When the quota is reached, the policy decides what happens: either producers are rejected until a tenth of the quota is
free, or subscriptions lose their oldest messages. The quota is checked every few seconds, so a shard may briefly exceed
it.
"""

from __future__ import annotations

import asyncio
from functools import partial

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import RetentionRules, is_full, offset_within
from magnetar.node.rpc import RpcError
from magnetar.shard.metrics import RetentionMetrics
from magnetar.shard.subscriptions.ttl import Expiry
from magnetar.v1 import common_pb2

RETRY_AFTER_MS = 1_000

SPANS_MAX = 64
"""The number of spans in which a backlog with gaps is measured. This bounds the work for each subscription."""


class Quota:
    """The backlog quota of one shard.

    Attributes:
        slowest: The subscription with the largest backlog, or "" if there is none.
        held_bytes: The approximate number of bytes that the slowest subscription has not acknowledged.
        is_reached: Whether producers have to wait. See `admit`.
    """

    def __init__(self, shard_log: ManagedLog, expiry: Expiry, metrics: RetentionMetrics) -> None:
        self._metrics = metrics
        self._log = shard_log
        self._expiry = expiry
        self.slowest = ""
        self.held_bytes = 0
        self.is_reached = False

    async def check(self) -> set[str]:
        """Enforces the quota and returns the subscriptions that lost messages.

        Should be called every few seconds. Raises LogReleased.
        """
        rules, cursors = self._log.keeping, self._log.cursors
        if not rules.quota_bytes or not cursors:
            self.slowest, self.held_bytes, self.is_reached = "", 0, False
            return set()
        slowest, most_bytes = "", 0
        lost: set[str] = set()
        try:
            for cursor in sorted(cursors.values(), key=lambda cursor: cursor.floor):
                if await self._log.held_bytes(cursor.floor) <= min(most_bytes, rules.quota_bytes):
                    break  # Neither this subscription nor a later one can have a larger backlog.
                held_bytes = self._unacked_bytes(cursor, cursor.floor)
                if held_bytes > most_bytes:
                    slowest, most_bytes = cursor.name, held_bytes
                if rules.drops_oldest and held_bytes > rules.quota_bytes:
                    lost |= await self._drop_oldest(cursor, rules)
                await asyncio.sleep(0)
        except ReadFailed:
            return lost  # The next round tries again.
        self.slowest, self.held_bytes = slowest, most_bytes
        self.is_reached = not rules.drops_oldest and is_full(most_bytes, rules, was_full=self.is_reached)
        return lost

    def _unacked_bytes(self, cursor: Cursor, start: int) -> int:
        """Estimates the bytes of the cursor's unacknowledged messages at or above the offset `start`.

        The log knows the sizes of segments, not of messages. The offsets are therefore divided into spans, and each
        span counts with the fraction of its messages that is unacknowledged.
        """
        bytes_above, end = self._log.backlog_bytes, self._log.end_offset
        start = max(start, cursor.floor)
        if not cursor.acked_above:
            return bytes_above(start)
        total, step = 0, 1 + (end - cursor.floor) // SPANS_MAX
        for low in range(start, end, step):
            high = min(low + step, end)
            if unacked := high - low - cursor.acked.range_cardinality(low, high):
                total += (bytes_above(low) - bytes_above(high)) * unacked // (high - low)
        return total

    async def _drop_oldest(self, cursor: Cursor, rules: RetentionRules) -> set[str]:
        """Drops this subscription's oldest messages until the rest fits into the quota. Raises ReadFailed."""
        kept_from = await self._log.offset_within(cursor.floor, rules.quota_bytes)
        if cursor.acked_above:
            kept_from = offset_within(partial(self._unacked_bytes, cursor), cursor.floor, kept_from, rules.quota_bytes)
        return self._expiry.pass_below(kept_from, rules, spares_pending=False, only=cursor)

    @property
    def problem(self) -> str:
        """A message that says why producers have to wait and how to fix that, or "" if they need not wait."""
        if not self.is_reached:
            return ""
        topic = self._log.record.topic
        return (
            f"subscription {self.slowest} has reached the topic's backlog quota: add consumers, delete the "
            f"subscription, or raise the quota with `magnetar topics policy {topic} --quota-bytes` (topic=`{topic}` "
            f"shard=`{self._log.shard_id}` bytes=`{self.held_bytes}` quota=`{self._log.keeping.quota_bytes}`)"
        )

    def admit(self) -> RpcError | None:
        """Checks whether a native or Kafka producer may publish. If not, counts the rejection and returns its error."""
        if not self.is_reached:
            return None
        self._metrics.quota_refusals.inc()
        return RpcError(common_pb2.ERROR_REASON_QUOTA_EXCEEDED, self.problem, retry_after_ms=RETRY_AFTER_MS)
