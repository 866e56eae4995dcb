"""Limits the number of delayed messages on a broker, which tracks each of them in memory.

While the limit is exceeded, subscriptions and schedule topics that have few delayed messages continue normally. Those
with many delayed messages receive no new messages.
"""

import structlog

from magnetar.placement.served_shards import ServedShards

MESSAGES_MAX = 20_000_000
"""Maximum number of delayed messages in all subscriptions and schedule topics. Each takes about 10 bytes."""

LEASE_WEIGHT = 10
"""The number of delayed messages that take as much memory as a leased message."""

log = structlog.get_logger("magnetar.broker")


class DelayLimit:
    """The delayed message limit of one broker. Once reached, it applies until the count falls below 90% of it."""

    def __init__(self, served: ServedShards) -> None:
        self._served = served
        self.is_reached = False

    def check(self) -> None:
        """Counts the delayed messages and applies the limit.

        Call this every few seconds. The count can exceed the limit between two calls.
        """
        awake = self._served.dormant.awake()  # A shard with delayed messages is never dormant.
        messages = sum(shard.delayed_messages + LEASE_WEIGHT * shard.leased_messages for shard in awake)
        was_reached = self.is_reached
        self.is_reached = messages >= (MESSAGES_MAX * 9 // 10 if was_reached else MESSAGES_MAX)
        if self.is_reached and not was_reached:
            log.warning(
                "too many delayed messages: add a broker, or fix the cause of the consumers' failures",
                messages=messages,
            )
        if self.is_reached or was_reached:
            for shard in self._served:
                shard.limit_delays(broker_is_full=self.is_reached)
