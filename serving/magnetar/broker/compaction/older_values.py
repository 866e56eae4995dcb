"""Makes a tombstone outlive every older value of its key, wherever that value is stored.

Within one shard, retention and compaction remove the older value first. An older value can also be in three other
places, and a log asks this module before it removes what supersedes such a value:

1. In an ancestor. Compaction removes the key there first (`key_drops.py`). Retention deletes no tombstone until the
   ancestors are empty, and the shard's bytes then count toward their size limit, as if the topic had not been split.
2. In another partition, if partitions were added or producers have different partitioners (`other_partitions.py`).
3. In the peer, while the topic is not replicated. The tombstone cannot wait for a peer that may never return. If it was
   not sent, the topic is therefore marked as diverged, so that it is not merged with the outdated copy.
"""

import asyncio
from functools import partial

from magnetar.broker.compaction.key_listing import KeyListing
from magnetar.broker.compaction.other_partitions import OtherPartitions
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import topic_name
from magnetar.catalog.layout import shard_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import CompactionBlocked, CompactionWaits
from magnetar.metadata.model.records import ShardRecord, TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.v1 import compaction_pb2 as pb

ANCESTOR_S = 2.0
"""How long a trim waits for an ancestor. The next round of trimming of the whole broker waits meanwhile."""


class OlderValues:
    def __init__(self, topics: TopicCatalog, owners: ShardOwners) -> None:
        self._topics = topics
        self._owners = owners
        self.keys = KeyListing(owners)
        self.partitions = OtherPartitions(topics, owners, self.keys)

    async def _topic_of(self, record: ShardRecord) -> TopicRecord:
        stored = await self._topics.find(record.topic)
        if stored is None or shard_of(stored.record, record.shard_id) is None:
            raise CompactionBlocked("the topic's layout does not have the shard")
        return stored.record

    # --- ancestors ---

    async def trim_ancestors(self, record: ShardRecord, spare_bytes: int) -> bool:
        """Applies retention to the shard's ancestors, oldest first. Returns whether all are known to be empty."""
        request = pb.TrimAncestorRequest(topic=record.topic, following_bytes=spare_bytes)
        try:
            topic = await self._topic_of(record)
            # A schedule is no table, and a message in it can wait for years.
            for ancestor in () if topic.purpose is TopicPurpose.SCHEDULE else ancestors(topic, record.shard_id):
                async with asyncio.timeout(ANCESTOR_S):
                    response = await self._owners.ask_owner(
                        ancestor.shard_id,
                        "TrimAncestor",
                        request,
                        partial(_trim, request=request),
                        pb.TrimAncestorResponse,
                    )
                if not response.is_empty:
                    return False
        except RpcError, MetadataError, CompactionBlocked, TimeoutError:
            return False  # The next trim asks again.
        return True

    @rpc("TrimAncestor", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def trim_ancestor(self, request: pb.TrimAncestorRequest, _context: Context) -> pb.TrimAncestorResponse:
        return await _trim(await self._owners.find_here(topic_name(request.topic), request.shard_id), request)

    # --- the peer ---

    async def before_unlinked_removal(self, record: ShardRecord, offset: int) -> None:
        """Prepares for the removal of the tombstones below the offset from a shard that has no link.

        Raises CompactionBlocked, CompactionWaits or MetadataError.
        """
        link = (await self._topic_of(record)).geo
        if not link.peer_origins or link.is_diverged or offset <= record.compaction.sent_below(link.peer_origins[-1]):
            return
        if link.is_linked:
            raise CompactionWaits("the remaining tombstones wait for geo-replication")
        try:
            await self._topics.mark_diverged(record.topic)
        except RpcError as refused:
            raise CompactionBlocked(refused.message) from None

    async def former_peer(self, record: ShardRecord) -> bytes:
        """Returns the origin to which a deleted link has sent, or b"" if it is not known. Raises MetadataError."""
        stored = await self._topics.find(record.topic)
        if stored is None or not (origins := stored.record.geo.peer_origins):
            return b""
        # A new link may have replaced the deleted one because the peer has a new topic.
        return b"" if stored.record.geo.is_linked and len(origins) > 1 else origins[-1]


async def _trim(shard: ServedShard, request: pb.TrimAncestorRequest) -> pb.TrimAncestorResponse:
    if shard.is_sealed and not shard.log.is_empty:
        shard.log.trimmer.following_bytes = max(shard.log.trimmer.following_bytes, request.following_bytes)
        await shard.follow_policy()
        shard.check_served()
        await asyncio.wait([shard.log.start_trim()])  # A caller that gives up must not interrupt the trim.
    return pb.TrimAncestorResponse(is_empty=shard.is_sealed and shard.log.is_empty)
