"""The subscriptions of a shard while this broker serves it: their cursors follow the records of the topic.

1. Each subscription of the topic has a cursor here. It is created where the subscription begins, and moved when the
   whole subscription was sought: that raises `seeks` in the record.
2. In a shard that was sealed, it is recorded which subscriptions have drained it. What a cut created waits for that:
   `lineage.py` has the rules.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from magnetar.catalog.drained_records import AncestorState
from magnetar.catalog.errors import RETRY_AFTER_MS, subscription_not_found
from magnetar.catalog.layout import OPEN_SHARDS_MAX, SEALED_SHARDS_MAX, shard_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.client import LedgerOwnership
from magnetar.managed_log.cursors.cursor import RANGE_MESSAGES_MAX
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.metadata.model.records import (
    Anchor,
    AtOffset,
    AtOffsets,
    ShardState,
    StartPosition,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.metadata.store import MetadataError
from magnetar.metadata.txns.subscriptions import MARKS_KEPT, is_from_before_restore
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.subscriptions.backlog_quota import Quota
from magnetar.shard.subscriptions.expiry_task import UnusedSubscriptions
from magnetar.shard.subscriptions.lineage import ancestors, is_born_later, left_in, slots_of, was_sealed_before
from magnetar.shard.subscriptions.sealed_cursors import DrainedRecorder, DrainProgress
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, Subscription
from magnetar.shard.subscriptions.ttl import Expiry
from magnetar.v1 import common_pb2

RECONNECT_GRACE_S = 1.0
"""How long a shard's queues wait for the consumers of its former owner after it was opened here."""

UNUSED_AFTER_S = 60.0
"""For this time after a shard was opened, no subscription counts as unused, unless the shard was idle before. The
cluster may have been off for days, or this broker's clock may be ahead, and clients are still reconnecting."""

LATEST_BEFORE_S = 10.0
"""A subscription that begins at the latest message skips nothing that was published so long after its creation, however
late the shard's owner hears of it."""

Consumers = Mapping[str, Sequence[str]]
"""Names of the attached consumers by subscription: of a stream, the active one first. Empty = no name."""


class SubscribedShard:
    """`grace_ends_at`: the loop's time until which queues wait for consumers of the former owner to reconnect."""

    def __init__(
        self,
        shard_log: ManagedLog,
        topics: TopicCatalog,
        metrics: BrokerMetrics,
        now_us: Callable[[], int],
        has_session: Callable[[], bool],
    ) -> None:
        record = shard_log.record
        self.log = shard_log
        self.shard_id = shard_log.shard_id
        self.topic = record.topic
        self.first_slot = record.first_slot
        self.last_slot = record.last_slot
        self.subscriptions: dict[str, Subscription] = {}
        self.grace_ends_at = 0.0
        self.begin_grace()
        self._topics = topics
        self._metrics = metrics
        self._now_us = now_us
        self._has_session = has_session
        self._former_cursors = set(shard_log.cursors)
        self._expected: Consumers | None = None
        # Held while a record is read and its cursor created. Otherwise a deletion in between would leave a cursor
        # without a subscription, and a creation in between would look like a deletion.
        self._subscription_changes = asyncio.Lock()
        # Held while a cursor is sought, and while `Drained` is written. Otherwise a seek could move a cursor back of
        # which the record says that nothing is left. Taken after the other lock.
        self._cursor_moves = asyncio.Lock()
        self._seek_marks = deque[bytes](maxlen=MARKS_KEPT)
        self._drained = DrainedRecorder(self.shard_id, self._record_drained)
        self.expiry = Expiry(shard_log, self.subscriptions, metrics.keeping)
        self.quota = Quota(shard_log, self.expiry)
        self._unused = UnusedSubscriptions(record.topic, shard_log.shard_id, topics)

    def check_served(self) -> None:
        """Raises Refused(NOT_OWNER) once the shard is released."""
        raise NotImplementedError

    async def check_owned(self) -> None:
        """Raises Refused(NOT_OWNER) if another broker had claimed the shard before this call, MetadataUnavailable."""
        raise NotImplementedError

    def begin_grace(self) -> None:
        """Call it when the shard begins to be served: before that, no consumer can reconnect."""
        self.grace_ends_at = asyncio.get_running_loop().time() + RECONNECT_GRACE_S

    async def subscription(
        self, name: str, kind: SubscriptionType, start: StartPosition, create: bool, former: int = 0
    ) -> Subscription:
        """The subscription in this shard, with a durable cursor. With `create` a missing one is created in the topic.

        `former`: id of the subscription that the consumer had here. If it was deleted, it is not created again: that
        would undo the deletion, and deliver everything once more.
        Raises Refused(SUBSCRIPTION_NOT_FOUND, CONSUMER_BUSY for another type, NOT_OWNER once released).
        """
        self.check_served()
        known = self.subscriptions.get(name)
        if known is not None and known.type is kind:
            self._unused.used.add(name)
            return known
        if isinstance(start, AtOffsets) and len(start.offsets) > OPEN_SHARDS_MAX + SEALED_SHARDS_MAX:
            raise invalid_argument(f"the start names more shards than a topic can have subscription=`{name}`")
        async with self._subscription_changes:
            known = self.subscriptions.get(name)
            if known is not None and known.type is kind:
                return known  # Others waited for it, too: all attach before one of them gets what another one holds.
            began_us = self._now_us()
            record = await self._open_record(name, kind, start if create else None, former)
            await self._ensure_cursor(record)
            self._unused.used.add(name)
            opened = self._subscription(record)
            opened.is_new = record.created_us >= began_us
            return opened

    async def _open_record(
        self, name: str, kind: SubscriptionType, start: StartPosition | None, former: int
    ) -> SubscriptionRecord:
        """As `SubscriptionRecords.open`; `former` as in `subscription`."""
        subscriptions = self._topics.subscriptions
        try:
            return await subscriptions.open(self.topic, name, kind, None if former else start)
        except RpcError as refused:
            if start is None or refused.reason != common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND:
                raise
            # After a restore from a backup the record may be missing without a deletion.
            is_known = not is_from_before_restore(former, await self._topics.get(self.topic))
            if is_known and await subscriptions.is_deleted(self.topic, name, former):
                raise
        return await subscriptions.open(self.topic, name, kind, start)

    async def adopt(self, revision: int = 0) -> None:
        """Makes the shard's cursors match the topic's subscriptions: creates missing ones, drops all others.

        Nothing is trimmed before that. `revision`: changes up to it may not have been reported.
        """
        async with self._subscription_changes:
            # A read may be stale, and a subscription that it does not show would have no cursor to keep its messages.
            found = await self._topics.subscriptions.all(self.topic, max(revision, self.log.record_revision))
            records = {record.name: record for record in found}
            for name in [name for name in self.log.cursors if name not in records]:
                await self._drop_subscription(name)
            for record in records.values():
                await self._ensure_cursor(record, was_lost=self.log.has_lost_cursors)
            await self.follow_policy()
            self.log.hold_trimming(False)

    async def follow_policy(self) -> None:
        """Applies what the topic's policy says about old messages. Raises MetadataUnavailable."""
        keeping = self._topics.known_retention(self.topic)
        if keeping is None:
            try:
                keeping = await self._topics.keeping(self.topic)
            except RpcError:
                return  # The topic is being deleted, or the metadata store has answered with an old state.
        self.log.keeping = keeping

    async def apply_policy(self) -> None:
        """Call it every few seconds, after `follow_policy`. Raises LogReleased."""
        if self.log.keeping is not DEFAULT_RULES or self.quota.is_reached or self._unused.has_notes:
            await self.expire()
            await self._delete_unused()

    async def expire(self) -> None:
        """Subscriptions lose what the policy does not let them keep. Raises LogReleased."""
        self._note_drained(await self.quota.check())
        if self._expected != {} and asyncio.get_running_loop().time() < self.grace_ends_at:
            return  # Consumers of the former owner may come back with what they have.
        if self.log.keeping.ttl_us:
            self._note_drained(await self.expiry.expire())

    async def _delete_unused(self) -> None:
        """Subscriptions without a consumer are deleted after the time that the policy says."""
        wait_s = 0.0 if self._expected == {} else UNUSED_AFTER_S
        if asyncio.get_running_loop().time() >= self.grace_ends_at + wait_s:
            with_consumers = [name for name, subscription in self.subscriptions.items() if subscription.consumers]
            await self._unused.look(with_consumers, self.log.keeping.expire_subscriptions_us, self.log.age_time_us())

    def _note_drained(self, subscriptions: Iterable[str]) -> None:
        for name in subscriptions if self.is_sealed else ():
            self._drained.note(name)

    async def subscription_changed(self, name: str, reported: SubscriptionRecord | None = None) -> None:
        """The topic's record of this subscription may have been created, deleted, or replaced.

        `reported`: the record that a watch has shown.
        """
        async with self._subscription_changes:
            await self._follow(name, await self._topics.subscriptions.current(self.topic, name, reported))

    async def _follow(self, name: str, record: SubscriptionRecord | None) -> None:
        if record is None:
            await self._drop_subscription(name)
        else:
            await self._ensure_cursor(record)

    async def position(self, start: StartPosition) -> int:
        """The offset of this position in the shard at present, between the log's start and its end."""
        if isinstance(start, AtOffsets):
            start = start.in_shard(self.shard_id)
        if start is Anchor.EARLIEST:
            return self.log.kept_from
        if start is Anchor.LATEST:
            await self.check_end()
            return self.log.end_offset
        if isinstance(start, AtOffset):
            return min(max(start.offset, self.log.start_offset), self.log.end_offset)
        assert not isinstance(start, Anchor)
        return await self.log.offset_at(start.time_us)

    async def check_end(self) -> None:
        """Call this before reporting the end of the log as the latest position. Raises as `confirm_owner`."""
        if not self.is_sealed:  # Else the end is final.
            await self.confirm_owner()

    async def confirm_owner(self) -> None:
        """Returns if no other broker had taken the shard over before this call.

        This broker may have been replaced, also during its session: its shards can be claimed while it is silent.
        Bookies know it if a ledger is open, and else the metadata store.
        Raises Refused: NOT_OWNER, UNAVAILABLE if neither confirms it.
        """
        if await self.log.ask_ownership() is LedgerOwnership.MINE:
            return
        if self._has_session():  # Else the store is silent, and the caller would wait.
            with suppress(MetadataError):
                await self.check_owned()
                return
        raise unavailable(
            f"this broker cannot confirm that it owns the shard: try again or ask another one shard=`{self.shard_id}`",
            retry_after_ms=RETRY_AFTER_MS,
        )

    async def seek(self, name: str, floor: int, mark: bytes = b"") -> None:
        """Moves the subscription's cursor, with or without consumers. Durable on return.

        A seek with this mark that was made here before is not repeated. Raises Refused(SUBSCRIPTION_NOT_FOUND).
        """
        async with self._subscription_changes:
            # A stale record would lack a seek of the whole subscription, which would undo this one later.
            record = await self._topics.subscriptions.current(self.topic, name)
            if record is None:
                raise subscription_not_found(self.topic, name)
            await self._ensure_cursor(record)
            if mark and mark in self._seek_marks:
                await asyncio.shield(self.log.ack(name))  # Until it is durable.
                return
            async with self._cursor_moves:
                await self._leave_all(name)
                # Before the cursor moves: if the caller gives up then, a repeated request must not move it again.
                self._seek_marks.append(mark)
                try:
                    await self._move_cursor(name, floor)
                except Exception:
                    self._seek_marks.remove(mark)  # No other seek was made meanwhile.
                    raise

    async def skip(self, name: str, first: int, end: int) -> int:
        """Acknowledges first <= offset < end for an operator. Durable on return; returns how many became acknowledged.

        A consumer that has some of them may still handle them. Raises Refused(SUBSCRIPTION_NOT_FOUND, UNAVAILABLE),
        LogReleased.
        """
        cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
        if cursor is None:
            raise subscription_not_found(self.topic, name)
        before = cursor.backlog(self.log.end_offset)
        ranges = [(start, min(end, start + RANGE_MESSAGES_MAX)) for start in range(first, end, RANGE_MESSAGES_MAX)]
        durable = self.log.ack(name, ranges=ranges) if subscription is None else subscription.ack(None, 0, ranges)
        skipped = before - cursor.backlog(self.log.end_offset)
        if not skipped and subscription is not None and subscription.is_sought:
            raise unavailable(f"a seek is being stored: try again subscription=`{name}`", retry_after_ms=RETRY_AFTER_MS)
        await asyncio.shield(durable)
        if self.is_sealed:
            self._drained.note(name)
        return skipped

    async def seek_by(
        self, consumer: ConsumerPort, subscription: Subscription, position: StartPosition, mark: bytes
    ) -> Attached:
        """A consumer seeks. With a mark, which is the same in all shards, it seeks the whole subscription.

        In a topic that was never cut each shard moves by itself, without the metadata store. Otherwise the record of
        the subscription is changed, and every shard follows: also those of which the consumer does not know. If
        the first cut comes during the seek, a shard may move by itself, and once more when its owner hears of the cut.
        Apart from that, all shards must do the same: one that moved by itself would follow the record of the others
        later, and pass over what was published after the seek.
        A seek of this shard alone follows the record first. An earlier seek of the whole subscription does not wait for
        sealed shards, and would undo this one if it came later.
        Raises Refused: NOT_OWNER, SUBSCRIPTION_NOT_FOUND, UNAVAILABLE.
        """
        is_whole = bool(mark) and not isinstance(position, AtOffset)
        if not is_whole and await self._was_cut():
            await self.subscription_changed(subscription.name)
            if not subscription.is_attached(consumer):  # It may have made this seek again elsewhere, and gone on.
                raise unavailable(f"the consumer was closed: open it and seek again subscription=`{subscription.name}`")
        if not is_whole or not await self._was_cut():
            async with self._cursor_moves:
                await self._leave_all(subscription.name)
                attached = await subscription.seek(position, by=consumer)
            if not is_whole or not await self._was_cut():
                return attached
            # The topic was cut meanwhile, and its new shards may have delivered messages already.
        async with self._subscription_changes:
            record = await self._topics.subscriptions.seek(self.topic, subscription.name, position, mark)
            moved = await self._ensure_cursor(record, by=consumer)
        return moved or subscription.sought_before(consumer)

    async def _leave_all(self, name: str) -> None:
        """Before a seek in a sealed shard: from now on its descendants wait again. Only under `_cursor_moves`."""
        cursor = self.log.cursors.get(name)
        if self.is_sealed and cursor is not None:
            self._drained.note(name)  # It looks when the seek is over, which may lead to the end, or fail.
            left = left_in(slots_of(self), cursor.seeks)
            await self._topics.drained.write(self.log, cursor.subscription_id, left, again=True)

    async def _move_cursor(
        self, name: str, floor: int, seeks: int = 0, by: ConsumerPort | None = None
    ) -> Attached | None:
        """Returns the new position for consumers, if there may be some."""
        subscription = self.subscriptions.get(name)
        if subscription is not None:
            return await subscription.seek(AtOffset(floor), seeks, by)
        await self.log.seek(name, floor, seeks)
        return None

    async def _ensure_cursor(
        self, record: SubscriptionRecord, by: ConsumerPort | None = None, *, was_lost: bool = False
    ) -> Attached | None:
        """Makes the cursor follow the record. Returns the new position for consumers if it was sought.

        `was_lost`: a missing cursor may have held messages. They are delivered again rather than never.
        """
        cursor = self.log.cursors.get(record.name)
        if cursor is not None and cursor.subscription_id != record.subscription_id:
            if not await self._drop_subscription(record.name):
                raise unavailable(
                    f"the metadata store has answered with an old state: try again subscription=`{record.name}`",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            cursor = None
        self._unused.record_changed(record)
        subscription = self.subscriptions.get(record.name)
        if subscription is not None:
            subscription.record_changed(record)
        moved = None
        if cursor is None:
            floor = self.log.start_offset if was_lost else await self._beginning(record)
            await self.log.create_cursor(record.name, record.subscription_id, record.type, floor, record.seeks)
        elif cursor.seeks < record.seeks:
            async with self._cursor_moves:
                moved = await self._move_cursor(record.name, await self._beginning(record), record.seeks, by)
        if self.is_sealed:
            self._drained.note(record.name)
        return moved

    async def _beginning(self, record: SubscriptionRecord) -> int:
        """Where the subscription begins in this shard."""
        if self.log.record.parents:
            layout = await self._topics.layout_with(self.topic, self.shard_id)
            shard = shard_of(layout, self.shard_id)
            if shard is None:
                # Beginning at the end could skip messages.
                raise unavailable(
                    f"the metadata store answers with an old state: try again shard=`{self.shard_id}`",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            if is_born_later(shard, record):
                return self.log.start_offset
        if isinstance(record.start, AtOffsets) and await self._was_read(record.start):
            return self.log.end_offset
        floor = await self.position(record.start)
        if (
            record.start is Anchor.LATEST
            and floor > self.log.start_offset
            and not await self._was_sealed_before(record)
        ):
            kept_from_us = (record.begun_us or record.created_us) + int(LATEST_BEFORE_S * 1e6)
            if self._now_us() > kept_from_us:
                floor = min(floor, await self.log.offset_at(kept_from_us))
        return floor

    async def _was_sealed_before(self, record: SubscriptionRecord) -> bool:
        if not self.is_sealed:
            return False
        layout = await self._topics.layout_since(self.topic, record.layout_epoch)
        return was_sealed_before(layout, self.shard_id, record)

    async def _was_read(self, start: AtOffsets) -> bool:
        """Whether a subscription that starts there has everything of this shard behind it."""
        named = {shard_id for shard_id, _ in start.offsets}
        if not self.is_sealed or self.shard_id in named:
            return False
        layout = await self._topics.layout_with(self.topic, self.shard_id)
        return any(self.shard_id in {one.shard_id for one in ancestors(layout, shard_id)} for shard_id in named)

    def _subscription(self, record: SubscriptionRecord) -> Subscription:
        self.check_served()
        known = self.subscriptions.get(record.name)
        if known is None:
            grace_ends_at = self.grace_ends_at if record.name in self._former_cursors else 0.0
            known = Subscription(
                self.log, record.name, record.type, record.subscription_id, grace_ends_at, self._metrics.returned.add
            )
            known.record_changed(record)
            known.share(self._topics, self._metrics.assignment_moves.inc)
            self.subscriptions[record.name] = known
            if self.log.record.parents:
                known.follow_ancestors(self._topics, record)
            if self.is_sealed:
                self._seal(known)
            if self._expected is not None:
                known.expect_consumers(self._expected.get(record.name, ()), self.grace_ends_at)
        return known

    async def _drop_subscription(self, name: str) -> bool:
        """Returns False if the subscription of its cursor exists, or its topic does not: see `is_deleted`."""
        cursor = self.log.cursors.get(name)
        if cursor is not None and not await self._topics.subscriptions.is_deleted(
            self.topic, name, cursor.subscription_id
        ):
            return False
        self._unused.forget(name)
        self.expiry.lost.pop(name, None)
        subscription = self.subscriptions.pop(name, None)
        if subscription is not None:
            subscription.close(subscription_not_found(self.topic, name))
        if cursor is not None:
            await self.log.delete_cursor(name)
        return True

    # --- before and after a cut ---

    async def _was_cut(self) -> bool:
        """Whether the topic ever was, as far as this broker knows. Its record is in memory, except after a gap in the
        watch."""
        is_known = self.is_sealed or bool(self.log.record.parents)
        return is_known or (await self._topics.get(self.topic)).layout_epoch > 1

    def layout_changed(self, layout: TopicRecord) -> None:
        """Shards of the topic, maybe this one, were sealed, created or retired."""
        for subscription in self.subscriptions.values():
            subscription.layout_changed(layout)

    def _end_subscriptions(self) -> None:
        """The shard is sealed: consumers and readers are notified of the end, and what is drained is recorded."""
        for subscription in self.subscriptions.values():
            self._seal(subscription)
        for name in self.log.cursors:
            self._drained.note(name)
        for wake in list(self.log.on_end):
            wake()

    def _seal(self, subscription: Subscription) -> None:
        subscription.seal(lambda: self._drained.note(subscription.name))

    async def _record_drained(self, name: str, with_slots: bool = False) -> DrainProgress:
        """Records that the subscription has drained the sealed shard, if it has. Raises as `DrainedRecords.write`.

        `with_slots`: otherwise, record in which slots it has not, if that is known.
        """
        async with self._cursor_moves:
            cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
            if cursor is None or not self.is_sealed:
                return DrainProgress.SETTLED
            left = 0
            if cursor.floor < self.log.end_offset:
                if subscription is None or not subscription.has_ordered_keys:
                    return DrainProgress.SETTLED
                left = subscription.slots_left() or 0
                if not left or not with_slots:
                    return DrainProgress.LEFT if left else DrainProgress.UNREAD
            drained = left_in(left, cursor.seeks)
            await asyncio.shield(self.log.ack(name))  # Until everything that was acknowledged so far is durable.
            await self._topics.drained.write(self.log, cursor.subscription_id, drained)
            if subscription is not None and not left:
                subscription.drained()
            return DrainProgress.LEFT if left else DrainProgress.SETTLED

    async def respond_to_descendant(self, name: str, consumer: str) -> AncestorState:
        """A descendant waits for this sealed shard. `consumer` should become the active one, if one is named."""
        async with self._subscription_changes:
            # A stale read does no harm here: the descendant asks again, and the watch reports each change.
            await self._follow(name, await self._topics.subscriptions.get(self.topic, name))
        await self._record_drained(name)
        cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
        backlog = 0 if cursor is None else cursor.backlog(self.log.end_offset)
        if subscription is None:
            return AncestorState("", backlog)
        if consumer:
            subscription.unite(consumer)
        return AncestorState(subscription.active_consumer, backlog)

    def expect_consumers(self, consumers: Consumers) -> None:
        """The former owner had these. Each subscription waits for its own, for RECONNECT_GRACE_S after the opening."""
        self._expected = consumers
        for subscription in self.subscriptions.values():
            subscription.expect_consumers(consumers.get(subscription.name, ()), self.grace_ends_at)

    @property
    def is_sealed(self) -> bool:
        """A split or merge has replaced the shard: it takes no more messages, and is consumed and trimmed."""
        return self.log.record.state is ShardState.SEALED

    @property
    def delayed_messages(self) -> int:
        """Delayed messages of all its queues."""
        return sum(len(cursor.returned.delayed) for cursor in self.log.cursors.values())

    def limit_delays(self, *, broker_is_full: bool) -> None:
        """The broker has too many delayed messages, or no longer."""
        for cursor in self.log.cursors.values():
            cursor.returned.broker_is_full = broker_is_full
        for subscription in self.subscriptions.values():
            subscription.wake()

    @property
    def blocked_subscriptions(self) -> int:
        """How many have consumers that wait until ancestors are drained."""
        return sum(one.is_blocked for one in self.subscriptions.values()) if self.log.record.parents else 0

    def consumers(self) -> Consumers:
        return {name: subscription.consumers for name, subscription in self.subscriptions.items()}
