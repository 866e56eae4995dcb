"""Finds the keys of a compacted topic that both clusters changed while the topic was not replicated.

Each cluster would append the other's value after its own, so the two would end with different tables. Such values have
no order, and the topic is stopped until an operator chooses a copy. Changes to different keys are merged.
"""

import asyncio
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from magnetar.broker.compaction.key_listing import KeyListing
from magnetar.catalog.errors import RETRY_AFTER_MS, geo_conflict
from magnetar.catalog.geo_topics import why_stopped
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, keys_in, short_key
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.shard.geo.incoming import Piece
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.batch import MalformedBatch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.names import LINK

KEYS_MAX = 2_000_000
"""The number of keys that a broker holds for all merges together."""
KEPT_S = 60.0
"""How long the keys of a shard are kept for the peer's next request."""


@dataclass(slots=True)
class _Changed:
    """The keys that this cluster has changed in a shard and its ancestors, and how far each shard was listed."""

    keys: set[bytes] = field(default_factory=set)
    listed: dict[int, pb.ListKeysRequest] = field(default_factory=dict)
    expiry: asyncio.TimerHandle | None = None


class MergedKeys:
    def __init__(self, topics: TopicCatalog, listing: KeyListing) -> None:
        self._topics = topics
        self._listing = listing
        self._salt = b""
        self._changed: dict[tuple[int, int], _Changed] = {}
        self._turn = asyncio.Lock()

    async def check(self, topic: TopicRecord, shard: ServedShard, pieces: Sequence[Piece]) -> bool:
        """Stops the topic and raises RpcError if both clusters have changed a key of the pieces.

        Returns False if that cannot be determined, because there are too many keys or a piece cannot be decoded.
        """
        if (link := shard.log.cursors.get(LINK)) is None or link.subscription_id != topic.geo.link_id:
            raise unavailable(f"the link is starting: try again (topic=`{topic.topic}`)", retry_after_ms=RETRY_AFTER_MS)
        self._salt = self._salt or os.urandom(DIGEST_BYTES)
        try:
            theirs = await asyncio.to_thread(self._keys_of, pieces)
        except MalformedBatch:
            return False
        async with self._turn:
            own = await self._own_keys(topic, shard.shard_id)
        if own is not None and not own.isdisjoint(theirs):
            await self._topics.mark_diverged(topic.topic)
            raise geo_conflict(why_stopped(await self._topics.get(topic.topic)))
        return own is not None

    def _keys_of(self, pieces: Sequence[Piece]) -> set[bytes]:
        batches = (EntryBatch(0, one.messages, one.data) for one in pieces)
        return {short_key(key, self._salt) for batch in batches for key, _, _ in keys_in(batch)}

    async def _own_keys(self, topic: TopicRecord, shard_id: int) -> set[bytes] | None:
        name = shard_id, topic.geo.link_id
        changed = self._changed.setdefault(name, _Changed())
        if changed.expiry is not None:
            changed.expiry.cancel()
        try:
            for one in (*(ancestor.shard_id for ancestor in ancestors(topic, shard_id)), shard_id):
                request = pb.ListKeysRequest(
                    topic=topic.topic, salt=self._salt, kind=pb.KEY_KIND_UNSENT, peer_origin=topic.geo.peer_origin
                )
                async for page in self._listing.pages(one, changed.listed.setdefault(one, request)):
                    if sum(len(other.keys) for other in self._changed.values()) + len(page.keys) > KEYS_MAX:
                        return None
                    changed.keys.update(page.keys)
            return changed.keys
        finally:
            changed.expiry = asyncio.get_running_loop().call_later(KEPT_S, self._changed.pop, name)
