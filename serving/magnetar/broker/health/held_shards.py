"""A health check that finds shards that were split or merged long ago but that a subscription has not fully consumed.

If such a subscription preserves key order, it receives no new messages for the shard's keys. The shard's records also
cannot be deleted.
"""

from collections.abc import Callable

from magnetar.broker.health.checks import Findings, HeldShard
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_drained
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import ShardRecord, ShardState, TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.shard.subscriptions.lineage import unconsumed

HELD_US = 24 * 3600 * 1_000_000
"""A sealed shard is reported if a subscription has not consumed it after this long (one day)."""

SHARDS_MAX = 100
"""Maximum number of shards, oldest first, for which subscription records are read."""


class SealedShards:
    """Collects the sealed shards from all shard records, which are passed in one by one.

    The time at which a shard was sealed is taken from its children's creation time, because one transaction seals the
    parents and creates the children.
    """

    def __init__(self) -> None:
        self._with_messages: dict[int, str] = {}
        self._children: dict[int, ShardRecord] = {}

    def shard(self, record: ShardRecord) -> None:
        if record.state is ShardState.SEALED and (record.segments or record.pages or record.archive):
            self._with_messages[record.shard_id] = record.topic
        for parent in record.parents:
            self._children[parent] = record

    def sealed_before(self, time_us: int) -> list[tuple[int, ShardRecord]]:
        """Returns the non-empty shards sealed before `time_us`, oldest first, each with one of its children."""
        found = [(shard_id, self._children[shard_id]) for shard_id in self._with_messages if shard_id in self._children]
        return sorted(
            ((shard_id, child) for shard_id, child in found if child.created_us < time_us),
            key=lambda item: (item[1].created_us, item[0]),
        )


class HeldShards:
    def __init__(
        self, topics: TopicCatalog, store: MetadataStore, keyspace: Keyspace, now_us: Callable[[], int]
    ) -> None:
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._now_us = now_us

    async def add_to(self, findings: Findings, sealed: SealedShards) -> None:
        """Adds a finding for each subscription that has left a sealed shard unconsumed for HELD_US.

        Raises MetadataUnavailable.
        """
        now_us = self._now_us()
        for shard_id, child in sealed.sealed_before(now_us - HELD_US)[:SHARDS_MAX]:
            stored = await self._topics.find(child.topic)
            if stored is not None and not stored.record.is_hidden:
                names = await self._holding(stored.record, shard_id, child.shard_id)
                days = (now_us - child.created_us) // HELD_US
                findings.held_shards += [HeldShard(child.topic, shard_id, name, days) for name in names]

    async def _holding(self, layout: TopicRecord, shard_id: int, child_id: int) -> list[str]:
        """Returns the subscriptions that have not fully consumed the shard."""
        if not {shard_id, child_id} <= {shard.shard_id for shard in layout.shards}:
            return []  # The shard has been removed from the topic meanwhile.
        drained = {
            self._keyspace.parse_drained(item.key)[1]: decode_drained(item.value)
            async for item in listing.items(self._store, self._keyspace.drained_prefix(shard_id))
        }
        return [
            one.name
            for one in await self._topics.subscriptions.all(layout.topic)
            if shard_id
            in unconsumed(
                layout,
                child_id,
                one,
                one.seeks,
                {shard_id: drained[one.subscription_id]} if one.subscription_id in drained else {},
            )
        ]
