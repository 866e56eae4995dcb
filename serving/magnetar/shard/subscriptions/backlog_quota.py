"""The backlog quota of a shard: how many bytes its slowest subscription may leave unacknowledged.

When the quota is reached, the policy decides what happens: either producers are rejected until a tenth of the quota is
free, or subscriptions lose their oldest messages. The quota is checked every few seconds, so a shard may briefly exceed
it.
"""

from __future__ import annotations

from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import is_full
from magnetar.node.rpc import RpcError
from magnetar.shard.subscriptions.ttl import Expiry
from magnetar.v1 import common_pb2

RETRY_AFTER_MS = 1_000


class Quota:
    """The backlog quota of one shard.

    Attributes:
        slowest: The subscription that is furthest behind, or "" if there is none.
        held_bytes: The approximate number of bytes that the slowest subscription has not acknowledged.
        is_reached: Whether producers have to wait. See `refusal`.
    """

    def __init__(self, shard_log: ManagedLog, expiry: Expiry) -> None:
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
        slowest = min(cursors, key=lambda name: cursors[name].floor)
        floor = cursors[slowest].floor
        try:
            held_bytes = await self._log.held_bytes(floor)
            self.slowest, self.held_bytes = slowest, held_bytes
            if not rules.drops_oldest:
                self.is_reached = is_full(held_bytes, rules, was_full=self.is_reached)
                return set()
            self.is_reached = False
            if held_bytes <= rules.quota_bytes:
                return set()
            kept_from = await self._log.offset_within(floor, rules.quota_bytes)
        except ReadFailed:
            return set()  # The next round tries again.
        return self._expiry.pass_below(kept_from, rules, spares_pending=False)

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

    def refusal(self) -> RpcError:
        """Returns the error that producers receive while the quota is reached."""
        return RpcError(common_pb2.ERROR_REASON_QUOTA_EXCEEDED, self.problem, retry_after_ms=RETRY_AFTER_MS)
