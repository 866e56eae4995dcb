"""Retires sealed shards in which nothing is left: they leave the topic's layout, and their records are deleted.

A shard is sealed when others get its slots. It is consumed and trimmed after that, and retires when

1. all of its messages were deleted, as subscriptions and retention allow;
2. none of its parents is in the layout. Parents go first: consumers see the ancestors of a shard in the layout, and
   would otherwise pass over one that still has messages.

One transaction deletes the shard and changes the topic's record. If its outcome is not known, the shard is closed here
and claimed again, if it is still there: a claim changes the shard's record, and so excludes the transaction.
"""

from __future__ import annotations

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
    """See the module. `open_again` opens shards in the background."""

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
        """Retires what can be retired of the shards that are open here. Call it after each trimming."""
        empty = [shard for shard in self._served if shard.is_sealed and shard.log.is_empty]
        # One after the other: each changes its topic's record, and may be the parent of the next one.
        for shard in sorted(empty, key=lambda shard: shard.shard_id):
            await self._served.for_each(self._retire, [shard])

    async def _retire(self, shard: ServedShard) -> None:
        """Raises Refused or an error of the log or the store: the shard stays as it is."""
        if not may_retire(await self._topics.get(shard.topic), shard.shard_id):
            return
        stored = await self._topics.read(shard.topic)
        is_free = self._served.get(shard.shard_id) is shard and not self._is_handing_off(shard.shard_id)
        if is_free and may_retire(stored.record, shard.shard_id):
            async with shard.log.retiring() as deletion:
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
        if result.succeeded:  # Otherwise the topic has changed, and the next round looks again.
            self._end(shard, "the shard was retired: everything in it was consumed")
            self._topics.written(StoredTopic(after, result.revision))
            log.info("shard retired", shard=shard.shard_id, topic=shard.topic)

    def _end(self, shard: ServedShard, reason: str) -> None:
        shard.log.abandon(reason)
        shard.release(reason)
        self._served.remove(shard)
