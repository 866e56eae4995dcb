"""The quota of a shard: how much its slowest subscription may leave unacknowledged.

When it is reached, the policy decides: producers are refused until a tenth is free, or subscriptions lose their oldest
messages. It is checked every few seconds, so a shard may hold more for a moment.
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
    """The quota of one shard.

    slowest      the subscription that is furthest behind; "" = there is none
    held_bytes   about how much it has not acknowledged
    is_reached   producers have to wait: see `refusal`
    """

    def __init__(self, shard_log: ManagedLog, expiry: Expiry) -> None:
        self._log = shard_log
        self._expiry = expiry
        self.slowest = ""
        self.held_bytes = 0
        self.is_reached = False

    async def check(self) -> set[str]:
        """Call it every few seconds. Returns the subscriptions that lost messages. Raises LogReleased."""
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
        """Why producers have to wait, with the remedy; "" if they do not."""
        if not self.is_reached:
            return ""
        topic = self._log.record.topic
        return (
            f"subscription {self.slowest} is behind by as much as the topic's quota allows: add consumers, delete the "
            f"subscription, or raise the quota with `magnetar topics policy {topic} --quota-bytes` topic=`{topic}` "
            f"shard=`{self._log.shard_id}` bytes=`{self.held_bytes}` quota=`{self._log.keeping.quota_bytes}`"
        )

    def refusal(self) -> RpcError:
        """What producers get."""
        return RpcError(common_pb2.ERROR_REASON_QUOTA_EXCEEDED, self.problem, retry_after_ms=RETRY_AFTER_MS)
