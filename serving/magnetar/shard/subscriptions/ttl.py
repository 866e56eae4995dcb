"""Drops messages from subscriptions according to the topic's TTL or backlog quota (see `backlog_quota.py`).

The messages are acknowledged for every subscription, whether or not it has consumers. The TTL does not drop messages
that queue consumers currently hold.

Geo-replication reports the acknowledgements that a subscription has and its shadow (a hidden subscription) lacks. The
shadow is therefore moved first, so that the peer keeps its copy of a message that was dropped here.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.shard.metrics import RetentionMetrics
from magnetar.shard.subscriptions.subscription import Subscription
from magnetar.wire.names import LINK, SHADOW_PREFIX, is_hidden, retains_messages


class Expiry:
    """Drops the old messages of one shard.

    Args:
        subscriptions: The subscriptions that have or had consumers. Other subscriptions have only a cursor.

    Attributes:
        lost: The number of messages that each subscription has lost in this shard.
        lost_at: The event loop time at which a subscription last lost messages.
        on_link_loss: Called with the number of messages that were dropped before geo-replication had sent them.
    """

    def __init__(
        self, shard_log: ManagedLog, subscriptions: Mapping[str, Subscription], metrics: RetentionMetrics
    ) -> None:
        self._log = shard_log
        self._subscriptions = subscriptions
        self._metrics = metrics
        self.lost: dict[str, int] = {}
        self.lost_at = -math.inf
        self.on_link_loss: Callable[[int], None] = lambda messages: None

    async def expire(self) -> set[str]:
        """Drops messages older than the TTL. Returns the subscriptions that lost messages. Raises LogReleased."""
        rules = self._log.keeping
        floor = min((cursor.floor for cursor in self._cursors()), default=self._log.end_offset)
        before_us = self._log.expiry_time_us() - rules.ttl_us
        if not rules.ttl_us or floor >= self._log.end_offset or self._log.is_younger(floor, before_us):
            return set()
        with suppress(ReadFailed):  # The next round tries again.
            return self.pass_below(await self._log.offset_at(before_us), rules, spares_pending=True)
        return set()

    def pass_below(
        self, offset: int, rules: RetentionRules, *, spares_pending: bool, only: Cursor | None = None
    ) -> set[str]:
        """Acknowledges everything below the offset for every subscription. Returns the ones that lost messages.

        Args:
            rules: The rules from which the offset was computed. If the policy has changed since, nothing is dropped.
            only: If given, only the subscription with this cursor loses messages.
        """
        if rules != self._log.keeping or (only is not None and self._log.cursors.get(only.name) is not only):
            return set()
        offset = min(offset, self._log.stable_offset)
        cursors = [one for one in self._cursors() if only is None or one is only or _is_shadow(one.name, only.name)]
        late = {one.name: one for one in cursors if one.floor < offset}
        lost = {}
        for name, cursor in late.items():
            before = cursor.backlog(offset)
            if name in self._subscriptions:
                self._subscriptions[name].pass_below(offset, spares_pending=spares_pending)
            else:
                self._log.ack(name, floor=offset)
            if before > cursor.backlog(offset):
                lost[name] = before - cursor.backlog(offset)
        self._metrics.expired_messages.inc(sum(messages for name, messages in lost.items() if not is_hidden(name)))
        if LINK in lost:
            self.on_link_loss(lost[LINK])
        for name, messages in lost.items():
            self.lost[name] = self.lost.get(name, 0) + messages
            self.lost_at = asyncio.get_running_loop().time()
        return set(lost)

    def _cursors(self) -> list[Cursor]:
        """Returns the cursors that can lose messages, the hidden ones first."""
        cursors = [cursor for name, cursor in self._log.cursors.items() if retains_messages(name)]
        return sorted(cursors, key=lambda cursor: not is_hidden(cursor.name))


def _is_shadow(name: str, of: str) -> bool:
    return name == SHADOW_PREFIX + of or name.startswith(f"{SHADOW_PREFIX}{of}~")
