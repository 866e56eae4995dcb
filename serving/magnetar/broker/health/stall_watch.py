"""Notices subscriptions that have messages and consumers with room, and deliver nothing without a reason.

That would be a defect of the broker. They are woken, counted in `magnetar_broker_stalled_seconds`, and logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

import structlog
from prometheus_client import Counter

from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.subscription import Subscription

LOOK_S = 5.0
"""Between two looks at all subscriptions."""

STALLED_LOOKS = 3
"""Looks in a row that must find the same state: the first ones may be from both sides of a pause of the process."""

LOOKED_AT_ONCE = 100
"""Subscriptions after which other work of the broker has its turn."""

log = structlog.get_logger("magnetar.dispatch")


class StallWatch:
    """`stalled_seconds` grows for each subscription that stalls."""

    def __init__(self, served: Iterable[ServedShard], stalled_seconds: Counter) -> None:
        self._served = served
        self._stalled_seconds = stalled_seconds
        self._seen: dict[Subscription, tuple[tuple[int, ...], int]] = {}
        """The state of those that should deliver, and how many looks in a row have found it."""

    async def run(self) -> None:
        """Until it is cancelled."""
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
