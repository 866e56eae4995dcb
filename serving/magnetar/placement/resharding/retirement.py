"""Retires empty sealed shards by removing them from the topic's layout and deleting their records.

A shard is sealed when a split or merge replaces it with other shards. It is then consumed and trimmed, and is retired
when:

1. all of its messages have been deleted, as subscriptions and retention allow;
2. it has no idempotency keys that a child may still need; and
3. none of its parents is in the layout. Parents are retired first because consumers find a shard's ancestors by
   following parent links in the layout. Retiring a child first would break that chain, and consumers would skip an
   ancestor that still has messages.

One transaction deletes the shard and updates the topic's record. If its outcome is unknown, the broker closes the shard
and, if the shard still exists, claims it again. The claim changes the shard's record, so a delayed transaction can no
longer be applied.
"""

from collections.abc import Callable, Iterable

import structlog

from magnetar.catalog.layout import may_retire, retired
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.metadata.txns.layouts import retire_txn
from magnetar.metadata.txns.shards import ShardTxn
from magnetar.placement.served_shards import ServedShards
from magnetar.shard.shard import ServedShard

log = structlog.get_logger("magnetar.retirement")


class Retirement:
    """Retires the empty sealed shards of one broker. `open_again` opens shards in the background."""

    def __init__(
        self,
        served: ServedShards,
        topics: TopicCatalog,
        store: MetadataStore,
        keyspace: Keyspace,
        is_handing_off: Callable[[int], bool],
        open_again: Callable[[Iterable[int]], None],
    ) -> None:
        self._served = served
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._is_handing_off = is_handing_off
        self._open_again = open_again

    async def retire_empty(self) -> None:
        """Retires every eligible shard that is open on this broker. Call this after each round of trimming."""
        awake = self._served.dormant.awake()  # A sealed shard is never dormant.
        empty = [shard for shard in awake if shard.is_sealed and shard.log.is_empty and not shard.producers.keys]
        # Retire the shards one at a time, because each retirement changes the topic's record, and a shard may be the
        # parent of the next one.
        for shard in sorted(empty, key=lambda shard: shard.shard_id):
            await self._served.for_each(self._retire, [shard])

    async def _retire(self, shard: ServedShard) -> None:
        """Retires the shard if it is eligible.

        Raises RpcError, or an error of the log or the metadata store, and then leaves the shard unchanged.
        """
        if not may_retire(await self._topics.get(shard.topic), shard.shard_id):
            return
        stored = await self._topics.read(shard.topic)
        is_free = self._served.get(shard.shard_id) is shard and not self._is_handing_off(shard.shard_id)
        if is_free and may_retire(stored.record, shard.shard_id):
            async with shard.log.ownership.retiring() as deletion:
                await self._transact(shard, stored, deletion)

    async def _transact(self, shard: ServedShard, stored: StoredTopic, deletion: ShardTxn) -> None:
        after = retired(stored.record, shard.shard_id)
        txn = retire_txn(self._keyspace, stored.mod_revision, after, deletion)
        try:
            result = await self._store.txn(txn.compares, txn.operations)
        except BaseException as error:
            self._end(shard, "it is not known whether the shard was retired")
            self._open_again([shard.shard_id])
            if isinstance(error, MetadataUnavailable):
                return
            raise
        if result.succeeded:  # If the transaction failed, the topic has changed, and the next round checks again.
            self._end(shard, "the shard was retired because it was fully consumed")
            self._topics.written(StoredTopic(after, result.revision))
            log.info("shard retired", shard=shard.shard_id, topic=shard.topic)

    def _end(self, shard: ServedShard, reason: str) -> None:
        shard.log.ownership.abandon(reason)
        shard.release(reason)
        self._served.remove(shard)
