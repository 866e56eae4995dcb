"""Moves the cursors of a shard's subscriptions on behalf of operators and consumers."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Protocol, TypeVar

from magnetar.catalog.errors import subscription_not_found
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    AtOffset,
    AtTime,
    StartPosition,
    SubscriptionRecord,
)
from magnetar.metadata.txns.subscriptions import MARKS_KEPT
from magnetar.node.rpc import unavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.subscriptions.lineage import left_in, slots_of
from magnetar.shard.subscriptions.replication_rules import ReplicationRules
from magnetar.shard.subscriptions.sealed_cursors import DrainedRecorder
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, Subscription

Record = TypeVar("Record", bound=SubscriptionRecord | None)


class SeekableShard(Protocol):
    """What a seek needs from `SubscribedShard`, which keeps the cursors in sync with their records."""

    log: ManagedLog
    subscriptions: dict[str, Subscription]
    replication: ReplicationRules

    @property
    def is_sealed(self) -> bool: ...

    def changing(self, load: Callable[[], Awaitable[Record]]) -> AbstractAsyncContextManager[Record]: ...

    async def ensure_cursor(self, record: SubscriptionRecord, by: ConsumerPort | None = None) -> Attached | None: ...

    async def subscription_changed(self, name: str) -> None: ...


class Seeking:
    """Performs the seeks in one shard.

    Attributes:
        cursor_moves: Held during a seek and while a `Drained` record is written. Otherwise a seek could rewind a cursor
            whose record says that nothing is left. It is always acquired after the lock that `changing` holds.
    """

    def __init__(self, shard: SeekableShard, topics: TopicCatalog, drained: DrainedRecorder) -> None:
        self._shard = shard
        self._log = shard.log
        self._topic = shard.log.record.topic
        self._topics = topics
        self._drained = drained
        self._marks = deque[bytes](maxlen=MARKS_KEPT)
        self.cursor_moves = asyncio.Lock()

    async def seek(self, name: str, floor: int, mark: bytes = b"") -> None:
        """Moves the subscription's cursor, whether or not it has consumers. The move is durable on return.

        A seek that was already made here with the same `mark` (a unique request ID) is not repeated. Raises
        RpcError(SUBSCRIPTION_NOT_FOUND).
        """
        # Read the current record. A stale record could hide an earlier seek of the whole subscription, which would then
        # be applied later and undo this seek.
        async with self._shard.changing(partial(self._topics.subscriptions.current, self._topic, name)) as record:
            if record is None or self._log.shard_id in record.excluded_shards:
                raise subscription_not_found(self._topic, name)
            await self._shard.ensure_cursor(record)
            if mark and mark in self._marks:
                await shield(self._log.ack(name))  # Wait until the earlier seek is durable.
                return
            async with self.cursor_moves:
                await self._shard.replication.check_seekable(name)
                await self._leave_all(name)
                # Record the mark before moving the cursor. If the caller gives up during the move, a retried request
                # must not move the cursor again.
                self._marks.append(mark)
                try:
                    await self.move_cursor(name, floor)
                except Exception:
                    self._marks.remove(mark)  # The move failed, so a retry must not be skipped.
                    raise

    async def seek_by(
        self, consumer: ConsumerPort, subscription: Subscription, position: StartPosition, mark: bytes
    ) -> Attached:
        """Performs a consumer's seek.

        To move the whole subscription, the consumer sends the seek to every shard with the same mark (a unique request
        ID). There are two ways to apply such a seek:

        If the topic was never resharded, each shard moves its cursor independently, without the metadata store.
        Otherwise, the seek is written to the subscription's record, and every shard applies that record, including
        shards that the consumer does not know about.

        All shards must choose the same way. If one shard moved independently while the other shards wrote the record,
        that shard would later apply the record too. It would then move a second time, and could skip messages that were
        published after the seek. This second move is accepted only if the topic's first reshard happens during the
        seek.

        A seek of this shard alone first applies any subscription-wide seek in the current record. This shard may not
        have applied that seek yet, because a subscription-wide seek returns without waiting for sealed shards. If it
        were applied later, it would undo this seek.

        Raises:
            RpcError: NOT_OWNER, SUBSCRIPTION_NOT_FOUND or UNAVAILABLE.
        """
        is_whole = bool(mark) and not isinstance(position, AtOffset)
        if isinstance(position, AtTime) and self._log.archive.is_cold_time(position.time_us):
            await self._log.offset_at(position.time_us)  # The log remembers the result, so no lock waits for the store.
            _check_attached(subscription, consumer)
        if not is_whole and await self._was_resharded():
            await self._shard.subscription_changed(subscription.name)
            _check_attached(subscription, consumer)
        if not is_whole or not await self._was_resharded():
            async with self.cursor_moves:
                await self._shard.replication.check_seekable(subscription.name)
                await self._leave_all(subscription.name)
                attached = await subscription.seek(position, by=consumer)
            if not is_whole or not await self._was_resharded():
                return attached
            # The topic was resharded during the seek, and its new shards may already have delivered messages.
        store_seek = partial(self._topics.subscriptions.seek, self._topic, subscription.name, position, mark)
        async with self._shard.changing(store_seek) as record:
            moved = await self._shard.ensure_cursor(record, by=consumer)
        return moved or subscription.sought_before(consumer)

    async def move_cursor(
        self, name: str, floor: int, seeks: int = 0, by: ConsumerPort | None = None
    ) -> Attached | None:
        """Moves the cursor. Returns the new position for consumers, or None if the subscription is not open here."""
        subscription = self._shard.subscriptions.get(name)
        if subscription is not None:
            return await subscription.seek(AtOffset(floor), seeks, by)
        await self._log.seek(name, floor, seeks)
        return None

    async def _leave_all(self, name: str) -> None:
        """Makes the descendants of a sealed shard wait again, before a seek. The caller must hold `cursor_moves`."""
        cursor = self._log.cursors.get(name)
        if self._shard.is_sealed and cursor is not None:
            self._drained.note(name)  # Recheck after the seek, because the shard may still be fully consumed then.
            left = left_in(slots_of(self._log.record), cursor.seeks)
            await self._topics.drained.write(self._log.ownership, cursor.subscription_id, left, again=True)

    async def _was_resharded(self) -> bool:
        """Returns whether the topic has ever been resharded, as far as this broker knows.

        This rarely needs the metadata store, because the topic's record is cached unless the watch has missed changes.
        """
        is_known = self._shard.is_sealed or bool(self._log.record.parents)
        return is_known or (await self._topics.get(self._topic)).layout_epoch > 1


def _check_attached(subscription: Subscription, consumer: ConsumerPort) -> None:
    """Refuses a delayed seek of a consumer that was closed in the meantime.

    The consumer may have retried the seek on another connection and consumed further. Applying the seek now would move
    it back.
    """
    if not subscription.is_attached(consumer):
        raise unavailable(f"the consumer was closed: open it and seek again (subscription=`{subscription.name}`)")
