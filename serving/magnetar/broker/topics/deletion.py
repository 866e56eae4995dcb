"""Deleting a topic with its shards, subscriptions and producers.

1. The topic's record is marked. From then on the topic does not exist for clients.
2. Each broker that sees the mark deletes the shards that it owns (`changes.py`). The broker that was asked to delete
   the topic claims and deletes those that no running broker owns.
3. When no shard is left, one transaction deletes the topic's subscriptions, its producers and its record.

The topic's schedule is deleted before step 2. None can appear after step 1, since its creation compares the record.

The mark survives a broker that dies in between: every broker remembers marked topics, and resumes their deletion with
each sweep.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager

from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import common_pb2

DELETE_S = 10.0
"""For other brokers to delete the shards that they serve of a topic that is deleted here."""

UNFINISHED_MAX = 10_000
"""Marked topics that a broker remembers."""


class TopicDeletions:
    """`unfinished` are the topics that were seen marked and whose records are not known to be deleted."""

    def __init__(self, topics: TopicCatalog, served: ServedShards, rng: random.Random) -> None:
        self._topics = topics
        self._served = served
        self._rng = rng
        self.unfinished: dict[str, None] = {}

    async def delete(self, topic: str) -> None:
        """Returns when nothing is left of the topic. After a failure, another call continues the deletion.

        Raises Refused: TOPIC_NOT_FOUND, or UNAVAILABLE when it takes longer than DELETE_S.
        """
        record = await self._topics.mark_deleting(topic)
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
        await self._topics.finish_deleting(record.topic)

    def remember(self, topic: str) -> None:
        """The topic was seen marked."""
        if len(self.unfinished) < UNFINISHED_MAX:
            self.unfinished[topic] = None

    def forget(self, topic: str) -> None:
        """The topic's record is deleted."""
        self.unfinished.pop(topic, None)

    async def resume(self, topic: str) -> None:
        """Continues a deletion if the topic is still marked: its name may belong to a new topic by then."""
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
