"""Deletes a topic with its shards, subscriptions and producers.

1. The topic's record is marked for deletion. From then on the topic does not exist for clients.
2. Each broker that sees the mark deletes the shards that it owns (`changes.py`). The broker that received the request
   claims and deletes the shards that no running broker owns.
3. When no shard is left, one transaction deletes the topic's subscriptions, its producers and its record.

The topic's schedule (the companion topic with its scheduled messages) is deleted before step 2. No schedule can be
created after step 1, because the transaction that creates one fails if the topic's record has changed.

The mark survives a broker crash during the deletion. Every broker remembers the marked topics, and resumes their
deletion in its periodic sweep (`changes.py`).
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import common_pb2

DELETE_S = 10.0
"""How long the broker that deletes a topic waits for other brokers to delete their shards of it."""

UNFINISHED_MAX = 10_000
"""Maximum number of marked topics that a broker remembers."""


class TopicDeletions:
    """Runs and resumes topic deletions.

    Attributes:
        unfinished: The topics that were seen marked for deletion and whose records may still exist.
        before_end: Is awaited with a marked topic's record before that record is deleted, perhaps several times.
    """

    def __init__(self, topics: TopicCatalog, served: ServedShards, rng: random.Random) -> None:
        self._topics = topics
        self._served = served
        self._rng = rng
        self.unfinished: dict[str, None] = {}
        self.before_end: Callable[[TopicRecord], Awaitable[None]] | None = None

    async def delete(self, topic: str) -> None:
        """Returns when nothing is left of the topic. After a failure, another call continues the deletion.

        Raises RpcError: TOPIC_NOT_FOUND, or UNAVAILABLE when it takes longer than DELETE_S.
        """
        await self._delete_in_time(await self._topics.mark_deleting(topic))

    async def finish(self, topic: str) -> None:
        """Like `delete`, for a topic that the caller has marked itself. Does nothing unless the topic is marked."""
        if (record := await self._topics.marked(topic)) is not None:
            await self._delete_in_time(record)

    async def _delete_in_time(self, record: TopicRecord) -> None:
        backoff = ExponentialBackoff(self._rng.random)
        deadline = asyncio.get_running_loop().time() + DELETE_S
        while True:
            try:
                return await self._delete_marked(record)
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_UNAVAILABLE:
                    raise
                if asyncio.get_running_loop().time() >= deadline:
                    raise
            await asyncio.sleep(backoff.next_s())

    async def _delete_marked(self, record: TopicRecord) -> None:
        schedule = await self._topics.mark_schedule(record.topic)
        if schedule is not None:
            await self._delete_marked(schedule)
        for shard in record.shards:
            with _suppressed(common_pb2.ERROR_REASON_NOT_OWNER):
                await self._served.delete(shard.shard_id)
        if self.before_end is not None:
            await self.before_end(record)
        await self._topics.finish_deleting(record.topic)

    def remember(self, topic: str) -> None:
        """Remembers a topic that was seen marked for deletion."""
        if len(self.unfinished) < UNFINISHED_MAX:
            self.unfinished[topic] = None

    def forget(self, topic: str) -> None:
        """Forgets a topic whose record has been deleted."""
        self.unfinished.pop(topic, None)

    async def resume(self, topic: str) -> None:
        """Continues a deletion if the topic is still marked for deletion.

        The mark is checked again because the name may belong to a new topic by now.
        """
        record = await self._topics.marked(topic)
        if record is None:
            self.forget(topic)
        else:
            await self._delete_marked(record)


@contextmanager
def _suppressed(reason: common_pb2.ErrorReason) -> Iterator[None]:
    try:
        yield
    except RpcError as refused:
        if refused.reason != reason:
            raise
