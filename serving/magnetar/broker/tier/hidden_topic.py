"""The steps that both restores share: hiding the new topic, fencing earlier attempts, and making the topic visible.

The topic's record is stored with `restoring` set, which hides the topic. No broker opens its shards, so they have no
owner. Instead, every transaction of the restore requires the record to be unchanged. A newer attempt writes the record
again and a cancellation marks it as deleted, so both fence an attempt that is still running.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from magnetar.broker.tier.restore_metrics import RestoreMetrics
from magnetar.broker.tier.service import TierService
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.catalog.shard_history import PLAIN_IDS_END, shard_ids
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import Compare, MetadataStore, MetadataUnavailable, Operation, Put, unchanged
from magnetar.node.rpc import RpcError, unavailable

SOURCES_MAX = 16
"""The record of a copy of copies names this many of its most recent sources."""


@dataclass(frozen=True, slots=True)
class RestoreParts:
    """The parts of a broker that a restore uses. Schema subjects in `kafka_namespace` have no namespace prefix."""

    tier: TierService
    topics: TopicCatalog
    metadata: MetadataStore
    keyspace: Keyspace
    ids: IdBlocks
    kafka_namespace: str
    now_us: Callable[[], int]
    rng: random.Random
    metrics: RestoreMetrics


class HiddenTopic:
    """The records of one attempt: a topic, and perhaps its schedule. The methods raise RpcError or MetadataError."""

    def __init__(self, parts: RestoreParts, topic: str) -> None:
        self._parts = parts
        self._topic = topic
        self._revisions: dict[str, int] = {}
        self._has_begun = False

    @property
    def revision(self) -> int:
        return self._revisions[self._topic]

    async def find(self, topic: str) -> StoredTopic | None:
        """Reads a record that `store` will write. An interrupted attempt may have left it."""
        stored = await self._parts.topics.find(topic)
        self._revisions[topic] = 0 if stored is None else stored.mod_revision
        return stored

    async def new_shard_ids(self, old: TopicRecord) -> list[int]:
        """Restored messages can keep their original ids, so the new shards get higher ids than the old ones."""
        lowest = max((one for one in shard_ids(old) if one < PLAIN_IDS_END), default=0) + 1
        return [await self._parts.ids.next_id(COUNTER_SHARD, at_least=lowest) for _ in old.shards]

    async def with_sources(self, new: TopicRecord, old: TopicRecord) -> TopicRecord:
        sources = [one for one in dict.fromkeys([*old.restored_from, old.topic]) if one != new.topic]
        return replace(new, restored_from=tuple(sources[-SOURCES_MAX:]))

    async def store(self, records: Sequence[TopicRecord]) -> None:
        """Writes the records in one transaction, which fences all earlier attempts."""
        if not await self.try_store(records):
            raise self._fenced()

    async def try_store(
        self, records: Sequence[TopicRecord], compares: Sequence[Compare] = (), operations: Sequence[Operation] = ()
    ) -> bool:
        """Writes the records like `store`, but returns False if only one of `compares` has failed."""
        puts = [Put(self._parts.keyspace.topic(one.topic), encode_topic(one)) for one in records]
        result = await self._parts.metadata.txn([*self._fences(), *compares], [*puts, *operations])
        if not result.succeeded:
            await self.commit([])  # This raises if the attempt was fenced.
            return False
        self._revisions.update((one.topic, result.revision) for one in records)
        self._has_begun = True
        return True

    def _fences(self) -> list[Compare]:
        return [unchanged(self._parts.keyspace.topic(topic), at) for topic, at in self._revisions.items()]

    async def commit(self, operations: Sequence[Operation], compares: Sequence[Compare] = ()) -> int:
        """Commits a transaction unless this attempt was fenced, and returns its revision."""
        result = await self._parts.metadata.txn([*self._fences(), *compares], operations)
        if not result.succeeded:
            await self._check_overtaken()
            raise self._fenced()
        return result.revision

    def _fenced(self) -> RpcError:
        return operation_refused(
            "the restore was cancelled, or another request has created, deleted or restored the topic meanwhile "
            f"(topic=`{self._topic}`)"
        )

    async def _check_overtaken(self) -> None:
        """Makes the client try again if another attempt has written the record before this one could.

        A client that loses its connection asks another broker, while its first attempt still runs. The next attempt
        reads the record again, and then continues that work or says why it cannot. A cancelled restore stays cancelled.
        """
        stored = None if self._has_begun else await self._parts.topics.find(self._topic)
        if stored is not None and not stored.record.deleting and stored.mod_revision != self.revision:
            raise unavailable(
                f"another request is writing the topic: try again (topic=`{self._topic}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )

    async def check(self) -> None:
        """Raises RpcError if this attempt was fenced. It lets a restore stop long before its next transaction."""
        stored = await self._parts.topics.find(self._topic)
        if stored is None or stored.mod_revision != self.revision:
            await self.commit([])  # The read may have been stale.

    async def reveal(self, records: Sequence[TopicRecord]) -> None:
        """Makes the topics visible in one transaction."""
        catalog, visible = self._parts.topics, [replace(one, restoring="") for one in records]
        try:
            await self.store(visible)
        except MetadataUnavailable:
            # If the transaction took effect, the client's second attempt would report that the topic already exists.
            with suppress(MetadataUnavailable):
                if (stored := await catalog.find(self._topic)) is not None and stored.record in visible:
                    return
            raise
        for record in visible:
            catalog.written(StoredTopic(record, self.revision))
