"""Creates topics with partitions, and adds partitions to them. `partitions.py` has the rules."""

from collections.abc import Callable
from dataclasses import replace

from magnetar.catalog.errors import operation_refused, too_many_changes, topic_not_found
from magnetar.catalog.layout import SHARDS_MAX
from magnetar.catalog.partitions import (
    PARTITIONS_MAX,
    CannotPartition,
    Partitions,
    missing_shards,
    used_by_kafka,
    with_added_shards,
)
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import shard_creation_operations
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataStore, Operation, Put, unchanged
from magnetar.node.authorization import Caller
from magnetar.node.rpc import invalid_argument

TRANSACTIONS_MAX = PARTITIONS_MAX // SHARDS_MAX + CAS_ATTEMPTS
"""The limit on transactions in one call: enough to add the maximum number of partitions, plus retries after
conflicts.
"""


class PartitionRecords:
    """Changes the partitions of topics in the metadata store. All methods raise RpcError or MetadataUnavailable."""

    def __init__(
        self, topics: TopicCatalog, store: MetadataStore, keyspace: Keyspace, ids: IdBlocks, now_us: Callable[[], int]
    ) -> None:
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._now_us = now_us

    async def create(self, topic: str, count: int, partitions: Partitions, caller: Caller) -> TopicRecord:
        """Creates a topic with `count` partitions. The topic is durable on return."""
        _check_count(count)
        first = min(count, SHARDS_MAX)
        return await self.complete(
            await self._topics.create(topic, first, replace(partitions, count=count), caller=caller)
        )

    async def check_creatable(self, topic: str, count: int, caller: Caller) -> None:
        """Raises the errors that `create` would raise, without creating the topic."""
        _check_count(count)
        await self._topics.check_creatable(topic, min(count, SHARDS_MAX), caller=caller)

    async def complete(self, record: TopicRecord) -> TopicRecord:
        """Adds the shards that a new topic still lacks, and returns the topic's record."""
        return await self.add(record, record.partitions) if missing_shards(record, record.partitions) else record

    async def check_addable(self, record: TopicRecord, count: int) -> None:
        """Raises the errors that `add` would raise, without changing the topic."""
        _check_count(count)
        if count > _partitioned(record).partitions:
            await self._check_places(record.topic, count)

    async def _check_places(self, topic: str, count: int) -> None:
        subscriptions = self._topics.subscriptions
        for record in await subscriptions.all(topic, await subscriptions.revision()):
            if 0 < (concurrency := record.controls.concurrency) < count:
                raise operation_refused(
                    f"the concurrency of subscription {record.name} would be divided among {count} partitions, and "
                    f"each needs one place: run `magnetar subscriptions limit {topic} {record.name} --concurrency "
                    f"{count}` first (concurrency=`{concurrency}`)"
                )

    async def add(self, record: TopicRecord, count: int, *, follows_peer: bool = False) -> TopicRecord:
        """Gives the topic at least `count` partitions, and returns its record. The change is durable on return.

        A topic without partitions first gets one for each of its shards. After an error, the call can be repeated.
        With `follows_peer`, a concurrency limit does not prevent the change, because replication would otherwise stop.
        """
        _check_count(count)
        if count > _partitioned(record).partitions and not follows_peer:
            await self._check_places(record.topic, count)
        for _ in range(TRANSACTIONS_MAX):
            stored = await self._topics.read(record.topic)
            if stored.record.created_us != record.created_us:
                # The topic was deleted, and a new topic with the same name was created.
                raise topic_not_found(record.topic)
            if stored.record.partitions >= count and not missing_shards(stored.record, stored.record.partitions):
                return stored.record
            await self._add_some(stored, max(count, stored.record.partitions))
        raise too_many_changes("topic", record.topic)

    async def _add_some(self, stored: StoredTopic, count: int) -> None:
        """Adds as many shards as fit into one transaction, unless the topic's record has changed."""
        before, key = _partitioned(stored.record), self._keyspace.topic(stored.record.topic)
        shard_ids = [
            await self._ids.next_id(COUNTER_SHARD) for _ in range(min(missing_shards(before, count), SHARDS_MAX))
        ]
        after, shards = with_added_shards(before, shard_ids, count, self._now_us())
        compares = [unchanged(key, stored.mod_revision)]
        operations: list[Operation] = [Put(key, encode_topic(after))]
        for shard in shards:
            more_compares, more_operations = shard_creation_operations(self._keyspace, shard)
            compares += more_compares
            operations += more_operations
        result = await self._store.txn(compares, operations)
        if result.succeeded:
            self._topics.written(StoredTopic(after, result.revision))


def _check_count(count: int) -> None:
    if not 1 <= count <= PARTITIONS_MAX:
        raise invalid_argument(f"a topic must have 1 to {PARTITIONS_MAX} partitions (partitions=`{count}`)")


def _partitioned(record: TopicRecord) -> TopicRecord:
    if record.exclusivity.is_exclusive:
        raise operation_refused(
            f"partitions cannot be added to an exclusive topic: run `magnetar topics share {record.topic}` first"
        )
    try:
        return used_by_kafka(record)
    except CannotPartition as error:
        raise operation_refused(f"{error} (topic=`{record.topic}`)") from None
