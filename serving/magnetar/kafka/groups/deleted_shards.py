"""Finds shards that have been deleted. Their offsets are obsolete once the deletion cannot be undone anymore."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import TopicRecord


class DeletionTimes:
    """Remembers since when shards are known to be deleted. A new coordinator starts again, which only delays expiry."""

    def __init__(self) -> None:
        self._since_us: dict[int, int] = {}

    def expired(self, deleted: AbstractSet[int], now_us: int, period_s: int) -> set[int]:
        """Given all deleted shards in which groups have offsets, returns those whose undo period is over."""
        self._since_us = {shard_id: self._since_us.get(shard_id, now_us) for shard_id in deleted}
        return {shard_id for shard_id, since_us in self._since_us.items() if now_us - since_us >= period_s * 1_000_000}


async def deleted_shards(topics: TopicCatalog, named: Mapping[str, AbstractSet[int]]) -> set[int]:
    """Returns which of these shards have been deleted. Raises MetadataUnavailable.

    `named` maps each topic to shards that once existed. A cached topic record may be older than a shard, so a shard
    that the cached record lacks is looked up in the metadata store.

    If the record of the internal topic for groups is missing too, no shard is reported as deleted. Brokers never delete
    that topic, so its absence means that the metadata was lost and may yet be restored.
    """
    deleted: set[int] = set()
    for topic, shard_ids in named.items():
        known = topics.known_layout(topic)
        if known is None or not shard_ids <= _shard_ids(known):
            stored = await topics.find(topic)
            deleted |= shard_ids if stored is None else shard_ids - _shard_ids(stored.record)
    if deleted and await topics.find(KAFKA_GROUPS) is None:
        return set()
    return deleted


def _shard_ids(record: TopicRecord) -> set[int]:
    return {shard.shard_id for shard in record.shards}
