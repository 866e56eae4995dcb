"""Decides which producers a topic accepts, and stores that decision in the topic's record.

A topic is either *shared* by all producers, or *exclusive* to the producer that claimed it last. Each claim, and each
return to shared access, takes a higher epoch. Shards learn the epoch when a producer opens: see
`shard/exclusive_access.py`.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from magnetar.catalog.errors import operation_refused
from magnetar.catalog.topic_cache import TopicCache
from magnetar.catalog.updates import update_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Exclusivity, TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import unavailable


class EpochChange(NamedTuple):
    """The newest epoch of a topic. `is_outdated` is true if the request named another epoch and changed nothing."""

    epoch: int
    is_outdated: bool


class ExclusivityRecords:
    """Reads and changes the exclusivity of topics.

    Each change names the newest epoch that its client knows, and has no effect if there is a newer one. A request that
    arrives late therefore cannot take the topic away from a producer that has claimed the topic in the meantime.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace, topics: TopicCache, now_us: Callable[[], int]) -> None:
        self._store = store
        self._keyspace = keyspace
        self._topics = topics
        self._now_us = now_us

    async def claim(self, topic: str, newest_known: int, check_admin: Callable[[], None]) -> EpochChange:
        """Takes the next epoch for an exclusive producer.

        Args:
            check_admin: Raises RpcError unless the caller may turn a shared topic into an exclusive one.
        """
        return await self._change(topic, newest_known, check_admin, is_exclusive=True)

    async def share(self, topic: str, newest_known: int) -> EpochChange:
        """Lets all producers publish to the topic again. Does nothing if the topic is shared."""
        return await self._change(topic, newest_known, lambda: None, is_exclusive=False)

    async def current(self, topic: str, producer_epoch: int) -> Exclusivity:
        """Returns the topic's exclusivity. A result that rejects the producer is never based on a stale read."""
        stored = await self._topics.read_usable(topic)
        if not stored.record.exclusivity.admits(producer_epoch) and not await self._topics.is_current(stored):
            raise unavailable(f"the topic's record is being changed: try again (topic=`{topic}`)")
        return stored.record.exclusivity

    async def _change(
        self, topic: str, newest_known: int, check_admin: Callable[[], None], *, is_exclusive: bool
    ) -> EpochChange:
        is_outdated = False

        async def next_epoch(record: TopicRecord) -> TopicRecord:
            nonlocal is_outdated
            before = record.exclusivity
            if is_exclusive and not before.is_exclusive:
                check_admin()
                self._check_claimable(record)
            stays_shared = not (is_exclusive or before.is_exclusive)
            is_outdated = not stays_shared and before.epoch != newest_known
            if stays_shared or is_outdated:
                return record
            # The epoch is based on the current time, so that epochs do not repeat after the topic is recreated or the
            # metadata is restored from a backup.
            return replace(record, exclusivity=Exclusivity(max(before.epoch + 1, self._now_us()), is_exclusive))

        stored = await update_topic(self._store, self._keyspace, topic, next_epoch)
        return EpochChange(stored.record.exclusivity.epoch, is_outdated)

    def _check_claimable(self, record: TopicRecord) -> None:
        if record.purpose is not None:
            raise operation_refused(
                "schedule topics and dead letter topics cannot be exclusive: choose another topic "
                f"(topic=`{record.topic}`)"
            )
        # Native producers do not open added partitions, so nothing would stop the Kafka producers there.
        if record.partitions > len(record.shards) or any(shard.added for shard in record.shards):
            raise operation_refused(
                f"a topic with added partitions cannot be exclusive: create a new topic (topic=`{record.topic}`)"
            )
