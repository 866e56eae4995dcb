"""Detects subscriptions that deliver nothing for no reason, although they have messages and consumers with capacity.

This would be a bug in the broker. Such subscriptions are woken, counted in `magnetar_broker_stalled_seconds`, and
logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

import structlog
from prometheus_client import Counter

from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.subscription import Subscription

LOOK_S = 5.0
"""Interval between checks of all subscriptions."""

STALLED_LOOKS = 3
"""Number of consecutive checks that must find the same state. The first two may straddle a pause of the process."""

LOOKED_AT_ONCE = 100
"""Number of subscriptions checked before yielding to the broker's other tasks."""

log = structlog.get_logger("magnetar.dispatch")


class StallWatch:
    """Periodically checks for stalled subscriptions, and increments `stalled_seconds` for each."""

    def __init__(self, served: Iterable[ServedShard], stalled_seconds: Counter) -> None:
        self._served = served
        self._stalled_seconds = stalled_seconds
        self._seen: dict[Subscription, tuple[tuple[int, ...], int]] = {}
        """The state of each subscription that should be delivering, and how many consecutive checks found that state.
        """

    async def run(self) -> None:
        """Checks periodically until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            await self.look()

    async def look(self) -> None:
        seen = {}
        for number, subscription in enumerate(self._subscriptions()):
            if number % LOOKED_AT_ONCE == LOOKED_AT_ONCE - 1:
                await asyncio.sleep(0)
            state = subscription.facts().standstill
            if state is None:
                continue
            before, looks = self._seen.get(subscription, (state, 0))
            looks = looks + 1 if before == state else 1
            seen[subscription] = state, looks
            if looks >= STALLED_LOOKS:
                self._stalled_seconds.inc(LOOK_S)
                subscription.wake()
            if looks == STALLED_LOOKS:
                log.error("a subscription delivers nothing without a reason", subscription=subscription.name)
        self._seen = seen

    def _subscriptions(self) -> Iterator[Subscription]:
        for shard in list(self._served):
            yield from list(shard.subscriptions.values())
