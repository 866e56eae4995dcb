"""Keeps producers away from a shard while its cluster is the standby, or is switching to another primary.

A switch relies on two rules. A broker's copy of the namespace's record never goes back to an older revision, and a new
owner reads the record from the metadata store after it has fenced the previous owner. Once any owner has stopped the
producers for a switch, no later owner of the shard accepts one until the record changes again.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.geo_roles import producer_refusal
from magnetar.catalog.geo_topics import wants_link
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.producers.budget import ByteBudget
from magnetar.wire.names import LINK


def refusal_of_topic(topics: TopicCatalog, topic: str, *, is_scheduler: bool = False) -> RpcError | None:
    """Returns the error for a producer of the topic, or None, according to the records that the broker knows."""
    geo = topics.geo
    if (record := geo.of_topic(topic)) is None:
        return None
    refused = producer_refusal(record, geo.peers.get(record.peer), topic, is_scheduler=is_scheduler)
    if refused is None:
        return None
    if (layout := topics.known_layout(topic)) is None:
        return unavailable(
            f"the broker does not know yet whether the topic is replicated: try again (topic=`{topic}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )
    return refused if layout.geo.is_linked or wants_link(layout, topics.policies.known) else None


class GatedProducer(Protocol):
    @property
    def is_scheduler(self) -> bool: ...
    def fail(self, refused: RpcError) -> None: ...


class ProducerGate:
    """Applies the cluster's role to the producers of one shard.

    Args:
        pending: The bytes of the shard's batches that are not stored yet.
        producers: Returns the open producers.
    """

    __slots__ = ("_log", "_pending", "_producers", "_topics")

    def __init__(
        self,
        shard_log: ManagedLog,
        topics: TopicCatalog,
        pending: ByteBudget,
        producers: Callable[[], Iterable[GatedProducer]],
    ) -> None:
        self._log = shard_log
        self._topics = topics
        self._pending = pending
        self._producers = producers

    async def read_role(self) -> None:
        """Brings the broker's copy of the namespace's record up to date, if the topic may be replicated.

        Raises RpcError or MetadataUnavailable.
        """
        topic = self._log.record.topic
        if LINK in self._log.cursors or self._topics.geo.of_topic(topic) is not None:
            await self._topics.geo.read_current(namespace_of(topic))

    async def prepare(self) -> None:
        """Reads the records that `refusal` needs. Raises RpcError or MetadataUnavailable."""
        if self._topics.geo.of_topic(self._log.record.topic) is not None:
            await self._topics.get(self._log.record.topic)
            if self.refusal(is_scheduler=False) is not None:
                await self.confirm_standby()

    async def confirm_standby(self) -> None:
        """See `GeoRecords.confirm_standby`."""
        await self._topics.geo.confirm_standby(self._log.record.topic)

    def refusal(self, *, is_scheduler: bool) -> RpcError | None:
        """Returns the error for a producer, or None if the producer may publish."""
        return refusal_of_topic(self._topics, self._log.record.topic, is_scheduler=is_scheduler)

    def follow(self) -> None:
        """Stops the open producers that may no longer publish. They still get the responses to accepted batches."""
        if self._topics.geo.of_topic(self._log.record.topic) is None:
            return
        for producer in list(self._producers()):
            if (refused := self.refusal(is_scheduler=producer.is_scheduler)) is not None:
                producer.fail(refused)

    async def stop(self) -> None:
        """Applies the current record, and waits until the batches that were accepted before are stored or have failed.

        The caller then has to confirm that this broker still owns the shard. Raises RpcError or MetadataUnavailable.
        """
        await self._topics.geo.read_current(namespace_of(self._log.record.topic))
        self.follow()
        stored = asyncio.Event()
        self._pending.when_released(stored.set)
        await stored.wait()
