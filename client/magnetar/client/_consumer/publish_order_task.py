"""What a reader has open that gets the messages of all shards by their publish times."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from magnetar.client._consumer.publish_order import OrderedInbox
from magnetar.client._consumer.topic_consumer import Intake
from magnetar.client._fetcher.shard_fetcher import Feed, ReaderFeed

SILENT_S = 1.0
"""For a shard that may have more messages, while others wait for it. Its broker may be out of reach."""


class OrderedIntake(Intake):
    """See the module's docstring."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        self._ordered = OrderedInbox(self._awaited)
        super().__init__(*arguments, inbox=self._ordered, **settings)

    def _awaited(self) -> Iterator[int]:
        for shard_id, feed in self.feeds.items():
            is_done = feed.is_caught_up or (isinstance(feed, ReaderFeed) and feed.finished)
            if not is_done and self.is_next(shard_id) and not self._ancestors.has_end(shard_id):
                yield shard_id

    def caught_up(self, feed: Feed) -> None:
        self.changed.set()

    async def next_arrival(self) -> None:
        order = self._ordered.order
        missing = order.missing()
        if not missing:
            return await self.change()
        if order.waits_until is None:
            order.waits_until = asyncio.get_running_loop().time() + SILENT_S
        try:
            async with asyncio.timeout_at(order.waits_until):
                await self.change()
        except TimeoutError:
            order.pass_over(missing)
