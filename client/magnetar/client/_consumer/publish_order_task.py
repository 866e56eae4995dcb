"""The core of a reader that receives the messages of all shards in publish-time order."""

import asyncio
from collections.abc import Iterator
from typing import Any

from magnetar.client._consumer.core import SingleTopic
from magnetar.client._consumer.publish_order import OrderedReceiveQueue
from magnetar.client._consumer.topic_consumer import TopicSettings
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._fetcher.shard_fetcher import ReaderFetcher

SILENT_S = 1.0
"""How long other shards wait for a shard that had no more messages when its connection was lost."""


class OrderedTopic(SingleTopic):
    """Merges shards by publish time.

    A shard that has more messages is waited for without a limit, because a slow broker, a takeover or a pause of this
    process must not change the order. If the shard stays unreachable, the application gets the usual error.
    """

    def __init__(self, lifetime: Lifetime, topic: str, topic_settings: TopicSettings, **settings: Any) -> None:
        self._ordered = OrderedReceiveQueue(self._awaited)
        super().__init__(lifetime, topic, self._ordered, topic_settings, **settings)

    def _awaited(self) -> Iterator[int]:
        for shard_id, fetcher in self.topic_consumer.fetchers.items():
            is_done = fetcher.is_caught_up or (isinstance(fetcher, ReaderFetcher) and fetcher.finished)
            if not is_done and self.topic_consumer.is_current(shard_id):
                yield shard_id

    def caught_up(self) -> None:
        self.changed.set()

    async def next_arrival(self) -> None:
        order = self._ordered.order
        if not self._lost_at_end():
            order.waits_until = None
            return await self.change()
        if order.waits_until is None:
            order.waits_until = asyncio.get_running_loop().time() + SILENT_S
        try:
            async with asyncio.timeout_at(order.waits_until):
                await self.change()
        except TimeoutError:
            order.pass_over(self._lost_at_end())

    def _lost_at_end(self) -> list[int]:
        """Returns the awaited shards that are not known to have more messages."""
        missing = map(self.topic_consumer.fetchers.__getitem__, self._ordered.order.missing())
        return [one.shard_id for one in missing if isinstance(one, ReaderFetcher) and one.is_lost_at_end]
