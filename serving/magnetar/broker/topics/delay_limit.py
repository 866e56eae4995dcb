"""How many messages a broker may delay: it has a note of each in memory.

While there are more, subscriptions and schedules that have few of them go on. Others get nothing new.
"""

from __future__ import annotations

import structlog

from magnetar.placement.served_shards import ServedShards

MESSAGES_MAX = 20_000_000
"""Delayed messages of all subscriptions and schedules together: they take about 10 bytes each."""

log = structlog.get_logger("magnetar.broker")


class DelayLimit:
    """The limit of one broker. Once it is reached, it holds until a tenth is free."""

    def __init__(self, served: ServedShards) -> None:
        self._served = served
        self.is_reached = False

    def check(self) -> None:
        """Call it every few seconds: meanwhile there may be some more."""
        messages = sum(shard.delayed_messages for shard in self._served)
        was_reached = self.is_reached
        self.is_reached = messages >= (MESSAGES_MAX * 9 // 10 if was_reached else MESSAGES_MAX)
        if self.is_reached and not was_reached:
            log.warning("too many delayed messages: add a broker, or correct what makes them fail", messages=messages)
        if self.is_reached or was_reached:
            for shard in self._served:
                shard.limit_delays(broker_is_full=self.is_reached)
