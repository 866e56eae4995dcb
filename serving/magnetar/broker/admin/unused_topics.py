"""Handles `topics create` for a topic that was created automatically on first use and has never had a message.

A consumer may start before the deployment creates its topic, in which case the topic has one shard. The topic is then
split into the requested number of shards while consumers and producers stay connected:

1. The topic must have been created on first use, have no messages, and have at most the requested number of shards.
   Otherwise the request is rejected as it is for any existing topic.
2. Its shards are split at the boundaries that a new topic would have, in as many steps as needed. After a failure, the
   next request continues the work.
3. The topic's record is updated to say that its shard count was chosen explicitly, so only one of two concurrent
   `topics create` requests succeeds.
"""

import secrets
from collections.abc import Awaitable, Callable

from magnetar.broker.stats.describe import describe_shard, records_suffice
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import RETRY_AFTER_MS, already_exists
from magnetar.catalog.layout import open_shards, splits_towards
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2

MARK_BYTES = 16
REASON = "the topic was created after its first use"


class UnusedTopics:
    """Splits an automatically created, empty topic into the requested shards. `split` executes one split."""

    def __init__(
        self,
        topics: TopicCatalog,
        records: ClusterRecords,
        owners: ShardOwners,
        split: Callable[[pb.SplitShardRequest], Awaitable[object]],
    ) -> None:
        self._topics = topics
        self._records = records
        self._owners = owners
        self._split = split

    async def check(self, topic: str, shards: int) -> None:
        """Raises RpcError with ALREADY_EXISTS if the topic must stay as it is, or UNAVAILABLE if that is unknown."""
        record = (await self._topics.read(topic)).record
        if not record.by_use or record.purpose is not None or record.partitions or len(open_shards(record)) > shards:
            raise already_exists("topic", topic)
        for shard in record.shards:
            if not await self._is_empty(topic, shard.shard_id):
                raise already_exists("topic", topic)

    async def divide(self, topic: str, shards: int) -> TopicRecord:
        """Splits the topic into `shards` open shards and returns its record. Raises the same errors as `check`."""
        await self.check(topic, shards)
        while splits := splits_towards((await self._topics.read(topic)).record, shards):
            for shard_id, first_slots in splits:
                mark = secrets.token_bytes(MARK_BYTES)
                request = pb.SplitShardRequest(
                    topic=topic, shard_id=shard_id, at_slots=first_slots, mark=mark, reason=REASON
                )
                try:
                    await self._split(request)
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_REFUSED:
                        raise
                    why = f"the topic exists already, and cannot be split: {refused.message}"
                    raise RpcError(common_pb2.ERROR_REASON_ALREADY_EXISTS, why) from None
        return await self._topics.chosen(topic)

    async def _is_empty(self, topic: str, shard_id: int) -> bool:
        """Returns whether the shard has never had a message. Raises RpcError(UNAVAILABLE)."""
        metadata = await self._records.shard(shard_id)
        if metadata is None:
            return True  # The shard was removed from the topic meanwhile.
        if records_suffice(metadata):
            return (await describe_shard(metadata, None)).end_offset == 0
        known = await self._owners.describe(pb.DescribeShardRequest(topic=topic, shard_id=shard_id, segments=True))
        if known is None:
            raise unavailable(
                "the topic exists, but its broker did not respond when asked whether it is empty: try again "
                f"(topic=`{topic}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return known.shard.end_offset == 0
