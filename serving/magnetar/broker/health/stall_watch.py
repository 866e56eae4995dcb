"""Detects subscriptions that deliver nothing for no reason, although they have messages and consumers with capacity.

This would be a bug in the broker. Such subscriptions are woken, counted in `magnetar_broker_stalled_seconds`, and
logged.
"""

import asyncio
from collections.abc import Iterator

import structlog
from prometheus_client import Counter

from magnetar.placement.served_shards import ServedShards
from magnetar.shard.subscriptions.subscription import Subscription

CHECK_S = 5.0
"""Interval between checks of all subscriptions."""

STALLED_CHECKS = 3
"""Number of consecutive checks that must find no progress.

Two are not enough, because the whole process may have been paused between them.
"""

CHECKED_AT_ONCE = 100
"""Number of subscriptions checked before yielding to the broker's other tasks."""

log = structlog.get_logger("magnetar.dispatch")


class StallWatch:
    """Periodically checks for stalled subscriptions, and increments `stalled_seconds` for each."""

    def __init__(self, served: ServedShards, stalled_seconds: Counter) -> None:
        self._served = served
        self._stalled_seconds = stalled_seconds
        self._seen: dict[Subscription, tuple[tuple[int, ...], int]] = {}
        """The state of each subscription that should be delivering, and how many consecutive checks found that state.
        """

    async def check(self) -> None:
        seen = {}
        for number, subscription in enumerate(self._subscriptions()):
            if number % CHECKED_AT_ONCE == CHECKED_AT_ONCE - 1:
                await asyncio.sleep(0)
            state = subscription.facts().standstill
            if state is None:
                continue
            before, checks = self._seen.get(subscription, (state, 0))
            checks = checks + 1 if before == state else 1
            seen[subscription] = state, checks
            if checks >= STALLED_CHECKS:
                self._stalled_seconds.inc(CHECK_S)
                subscription.wake()
            if checks == STALLED_CHECKS:
                log.error("a subscription is stalled for no known reason", subscription=subscription.name)
        self._seen = seen

    def _subscriptions(self) -> Iterator[Subscription]:
        # In a dormant shard, no subscription has both consumers and messages.
        for shard in self._served.dormant.awake():
            yield from list(shard.subscriptions.values())
