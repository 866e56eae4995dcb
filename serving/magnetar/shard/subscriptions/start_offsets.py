"""Finds the offset at which a subscription begins in a shard, when it is created or moved as a whole."""

from collections.abc import Awaitable, Callable

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.catalog.layout import shard_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.cursors.redeliveries import Range
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    Anchor,
    AtOffsets,
    AtTime,
    ShardState,
    StartPosition,
    SubscriptionRecord,
    SubscriptionType,
)
from magnetar.node.rpc import unavailable
from magnetar.shard.subscriptions.lineage import ancestors, is_born_later, was_sealed_before

LATEST_BEFORE_S = 10.0
"""Limits how many messages a subscription that starts at the latest or the oldest unfinished message can miss.

The shard's owner may learn of a new subscription late. Even then, the subscription receives every message that was
published at least this long after it was created.
"""

_MOVING = Anchor.LATEST, Anchor.UNFINISHED


class StartOffsets:
    """Resolves the start positions in the records of subscriptions for one shard.

    Args:
        position: Resolves a position without regard to the topic's other shards.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        topics: TopicCatalog,
        now_us: Callable[[], int],
        position: Callable[[StartPosition], Awaitable[int]],
    ) -> None:
        self._log = shard_log
        self._topic = shard_log.record.topic
        self._shard_id = shard_log.shard_id
        self._topics = topics
        self._now_us = now_us
        self._position = position

    async def beginning(self, record: SubscriptionRecord) -> int:
        """Returns the position at which the subscription begins in this shard."""
        if self._log.record.parents or self._log.record.added:
            layout = await self._topics.layout_with(self._topic, self._shard_id)
            shard = shard_of(layout, self._shard_id)
            if shard is None:
                # A layout without this shard cannot show where to begin, and guessing the end could skip messages.
                raise unavailable(
                    f"the metadata store returned stale data: try again (shard=`{self._shard_id}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            if is_born_later(shard, record):
                return self._log.start_offset
        if isinstance(record.start, AtOffsets) and await self._was_read(record.start):
            return self._log.end_offset
        floor = await self._position(record.start)
        if record.start in _MOVING and floor > self._log.start_offset and not await self._was_sealed_before(record):
            kept_from_us = (record.begun_us or record.created_us) + int(LATEST_BEFORE_S * 1e6)
            if self._now_us() > kept_from_us:
                floor = min(floor, await self._log.offset_at(kept_from_us))
        return floor

    async def finished(self, record: SubscriptionRecord) -> list[Range]:
        """Returns the finished messages that a new queue skips after its beginning.

        One job that keeps failing holds the beginning back, and the jobs after it must not run again.
        """
        if record.start is not Anchor.UNFINISHED or record.type is SubscriptionType.STREAM:
            return []
        ranges, limit = self._log.finished_ranges(), self._log.end_offset
        kept_from_us = (record.begun_us or record.created_us) + int(LATEST_BEFORE_S * 1e6)
        if ranges and self._now_us() > kept_from_us:
            limit = await self._log.offset_at(kept_from_us)
        return [(start, min(end, limit)) for start, end in ranges if start < limit]

    def cold_start_us(self, record: SubscriptionRecord) -> int | None:
        """Returns the time that `beginning` may have to look up in the object store, if there is one."""
        cursor = self._log.cursors.get(record.name)
        if cursor is not None and cursor.subscription_id == record.subscription_id and cursor.seeks >= record.seeks:
            return None
        if isinstance(record.start, AtTime):
            time_us = record.start.time_us
        elif record.start in _MOVING:
            time_us = (record.begun_us or record.created_us) + int(LATEST_BEFORE_S * 1e6)
        else:
            return None
        return time_us if self._log.archive.is_cold_time(time_us) else None

    async def _was_sealed_before(self, record: SubscriptionRecord) -> bool:
        if self._log.record.state is not ShardState.SEALED:
            return False
        layout = await self._topics.layout_since(self._topic, record.layout_epoch)
        return was_sealed_before(layout, self._shard_id, record)

    async def _was_read(self, start: AtOffsets) -> bool:
        """Returns whether this whole shard lies before the given start position."""
        named = {shard_id for shard_id, _ in start.offsets}
        if self._log.record.state is not ShardState.SEALED or self._shard_id in named:
            return False
        layout = await self._topics.layout_with(self._topic, self._shard_id)
        return any(self._shard_id in {one.shard_id for one in ancestors(layout, shard_id)} for shard_id in named)
