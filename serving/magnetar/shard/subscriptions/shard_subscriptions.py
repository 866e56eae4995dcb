"""The subscriptions of a shard that this broker serves. Their cursors are kept in sync with the subscription records in
the metadata store.

1. Every subscription of the topic has a cursor in the shard. The cursor is created at the subscription's start
   position, and moved by a seek of the whole subscription, which increments `seeks` in the record. The exception is
   a record that excludes the shard. The first consumer in the shard ends the exclusion.
2. For a sealed shard (one that a split or merge has replaced), the broker records which subscriptions have fully
   consumed it. The shards created by the split or merge wait for that record. The rules are in `lineage.py`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from magnetar.catalog.drained_records import AncestorState
from magnetar.catalog.errors import RETRY_AFTER_MS, subscription_not_found
from magnetar.catalog.layout import OPEN_SHARDS_MAX, SEALED_SHARDS_MAX
from magnetar.catalog.subscription_records import check_filter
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
from magnetar.metadata.outage import read_or_recall
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.dispatch.skipped import SkipOutcome
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.subscriptions.controls_task import ShardControls
from magnetar.shard.subscriptions.filtering_task import FilteringTask
from magnetar.shard.subscriptions.hidden import HiddenCursor
from magnetar.shard.subscriptions.lineage import left_in
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.replication_rules import ReplicationRules
from magnetar.shard.subscriptions.retention.backlog_quota import Quota
from magnetar.shard.subscriptions.retention.expiry_task import UnusedSubscriptions
from magnetar.shard.subscriptions.retention.ttl import Expiry
from magnetar.shard.subscriptions.sealed_cursors import DrainedRecorder, DrainProgress
from magnetar.shard.subscriptions.seeking import Record, Seeking
from magnetar.shard.subscriptions.start_offsets import StartOffsets
from magnetar.shard.subscriptions.stream_subscription import StreamSubscription
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, Subscription, consumer_busy
from magnetar.v1 import common_pb2
from magnetar.wire.filters import Filter
from magnetar.wire.names import LINK, NON_DURABLE, is_hidden

RECONNECT_GRACE_S = 1.0
"""How long a shard's queues wait at most for the former owner's consumers after this broker opens the shard."""

UNUSED_AFTER_S = 60.0
"""How long after a shard is opened its subscriptions are protected from expiry.

Clients need this time to reconnect. Until they do, a subscription can look unused because the cluster was down for days
or this broker's clock is ahead. The protection does not apply to a shard that was only closed because it was idle.
"""

LOOKUPS_MAX = 4
"""Maximum number of times that a subscription's start is looked up in the archive while seeks keep changing it."""

Consumers = Mapping[str, Sequence[str]]
"""Names of the attached consumers by subscription. A stream's active consumer is first. Unnamed consumers are ""."""


class SubscribedShard:
    """Manages the subscriptions and cursors of a served shard.

    Attributes:
        grace_ends_at: The event loop time until which queues wait for the former owner's consumers to reconnect.
        on_cursor: Callbacks that are called with a subscription's name after its cursor was created or dropped, or
            its filter was replaced.
        activity: A number that changes with every event that may give the broker's periodic work something to do.
        on_activity: Set while the shard is dormant (`placement/dormant_shards.py`). It is called with the shard's id.
    """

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
        self.on_cursor: list[Callable[[str], None]] = []
        self._hidden_records: dict[str, SubscriptionRecord] = {}
        self._applied_records: dict[str, SubscriptionRecord] = {}
        self._filter_records: dict[str, SubscriptionRecord] = {}
        """The record with the newest filter of each subscription that has or had one."""
        self._open_hidden: list[HiddenCursor] = []
        self.replication = ReplicationRules(shard_log, topics, self.subscriptions)
        self.grace_ends_at = 0.0
        self._is_grace_deferred = False
        self.begin_grace()
        self._topics = topics
        self._metrics = metrics
        self._now_us = now_us
        self._has_session = has_session
        self._former_cursors = set(shard_log.cursors)
        self._former_end = shard_log.end_offset
        self._expected: Consumers | None = None
        # Held while a subscription's record is read and its cursor is created or dropped. Without the lock, a
        # subscription that is deleted between the two steps would keep a cursor, and a subscription that is created
        # between them would lose its cursor. Always acquired before `Seeking.cursor_moves`.
        self._subscription_changes = asyncio.Lock()
        self._drained = DrainedRecorder(self.shard_id, self._record_consumed, shard_log.tasks)
        self.seeking = Seeking(self, topics, self._drained)
        self._starts = StartOffsets(shard_log, topics, now_us, self.position)
        is_served = self.replication.is_served
        self.expiry = Expiry(shard_log, self.subscriptions, metrics.keeping, is_served, self._has_due_times)
        self.quota = Quota(shard_log, self.expiry, metrics.keeping)
        self._unused = UnusedSubscriptions(record.topic, shard_log.shard_id, topics)
        self.filtering = FilteringTask(shard_log, self.acknowledge, is_served, self._rejected)
        self.controls = ShardControls(shard_log, topics)
        self.activity = 0
        self.on_activity: Callable[[int], None] | None = None
        shard_log.on_cursors_stored.append(self.note_activity)
        shard_log.on_record_changed = self.note_activity

    def note_activity(self) -> None:
        self.activity += 1
        if self.on_activity is not None:
            self.on_activity(self.shard_id)

    def _subscriptions_need_rounds(self) -> bool:
        """Returns whether `apply_policy`, the limit on delays or the check for stalls may have something to do."""
        rules = self.log.keeping
        if rules.expire_subscriptions_us or self.quota.is_reached or self._subscription_changes.locked():
            return True
        has_rules = bool(rules.ttl_us or rules.quota_bytes or self.filtering.filters.by_subscription)
        for name, cursor in self.log.cursors.items():
            has_consumers = name in self.subscriptions and bool(self.subscriptions[name].consumers)
            if cursor.backlog(self.log.end_offset) and (has_rules or has_consumers or cursor.returned.delayed):
                return True
            if name.endswith(NON_DURABLE) and not has_consumers:
                return True
        return False

    def check_served(self) -> None:
        """Raises RpcError(NOT_OWNER) once the shard is released."""
        raise NotImplementedError

    async def check_owned(self) -> None:
        """Raises RpcError(NOT_OWNER) if another broker claimed the shard before this call, or MetadataUnavailable."""
        raise NotImplementedError

    def begin_grace(self) -> None:
        """Starts the grace period. Call this when serving begins, because no consumer can reconnect before that."""
        self.grace_ends_at = asyncio.get_running_loop().time() + RECONNECT_GRACE_S

    def defer_grace(self) -> None:
        """Makes the first consumer start the grace period again, because the shard was opened without a request.

        After a restart, clients may need more than the whole period to notice that the broker is back.
        """
        self._is_grace_deferred = not self.subscriptions

    def _begin_deferred_grace(self) -> None:
        if self._is_grace_deferred:
            self._is_grace_deferred = False
            self.begin_grace()

    async def subscription(
        self,
        name: str,
        kind: SubscriptionType,
        start: StartPosition,
        create: bool,
        former: int = 0,
        *,
        is_local: bool = False,
        where: Filter = (),
    ) -> Subscription:
        """Returns the subscription in this shard, with a durable cursor.

        Args:
            create: Whether to create the subscription in the topic if it does not exist.
            former: The ID of the subscription that the consumer used here before. If that subscription was deleted, it
                is not recreated, because that would undo the deletion and redeliver everything.
            is_local: Whether to mark the subscription as one that is never replicated to another cluster.
            where: A filter that the subscription must have, or have had. The empty filter accepts any.

        Raises:
            RpcError: SUBSCRIPTION_NOT_FOUND, CONSUMER_BUSY if the subscription has a different type or filter, or
                NOT_OWNER once the shard is released.
        """
        self.check_served()
        self.note_activity()
        self._begin_deferred_grace()
        if (known := self._matching(name, kind, where, is_local=is_local)) is not None:
            self._unused.used.add(name)
            return known
        if isinstance(start, AtOffsets) and len(start.offsets) > OPEN_SHARDS_MAX + SEALED_SHARDS_MAX:
            raise invalid_argument(
                f"the start position lists more shards than a topic can have (subscription=`{name}`)"
            )
        if self.log.keeping.ttl_us and not self.log.archive.has_evicted:
            await self.expire()  # Nothing expires during a grace period, or while this cluster is the standby.
        load = partial(self._open_record, name, kind, start if create else None, former, where, is_local=is_local)
        async with self._subscription_changes:
            if (known := self._matching(name, kind, where, is_local=is_local)) is not None:
                # Another consumer opened the subscription during the wait. Return without awaiting, so that all
                # consumers that waited for the lock attach before delivery starts. Otherwise one consumer could be sent
                # messages that another consumer still holds from the shard's former owner.
                return known
            began_us = self._now_us()
            record = await load()
            if self._starts.cold_start_us(record) is None:
                return await self._open_subscription(await self._include(record, start), began_us)
        async with self.changing(load) as record:
            return await self._open_subscription(await self._include(record, start), began_us)

    async def prepare_alone(self, name: str, kind: SubscriptionType, start: StartPosition) -> None:
        """Precedes `subscription` for a consumer that treats this shard as a topic of its own.

        A missing subscription is created without the other shards. One that has no consumer here gets the given type,
        unless a native consumer or an operator chose its type.
        """
        self._begin_deferred_grace()
        records, applied = self._topics.subscriptions, self._applied_records.get(name)
        if applied is not None and applied.type is kind:
            return
        await records.check_free(self.topic)
        if applied is not None and applied.type is not SubscriptionType.UNDECIDED and name in self._former_cursors:
            # The former owner's consumers may be about to reconnect, and they depend on the type.
            await asyncio.sleep(self.grace_ends_at - asyncio.get_running_loop().time())
        async with self._subscription_changes:
            record, known = await records.current(self.topic, name), self.subscriptions.get(name)
            if record is None:
                layout = await self._topics.get(self.topic)
                others = tuple(shard.shard_id for shard in layout.shards if shard.shard_id != self.shard_id)
                try:
                    await records.create(self.topic, name, kind, start, excluded_shards=others, may_change_type=True)
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                        raise
            elif record.type is not kind and (known is None or not known.ports):
                await records.set_type(record, kind)

    async def unsubscribe_alone(self, subscription: Subscription) -> None:
        """Deletes the subscription's cursor in this shard, and the subscription itself if no other shard has one."""
        records = self._topics.subscriptions
        async with self._subscription_changes:
            if self.subscriptions.get(subscription.name) is not subscription:
                self.check_served()
                raise subscription_not_found(self.topic, subscription.name)
            await self.confirm_owner()
            record = self._applied_records[subscription.name]
            record = await records.set_excluded(record, self.shard_id, is_excluded=True)
            await self._forget_subscription(record.name)
            layout = await self._topics.get(self.topic)
            is_empty = {shard.shard_id for shard in layout.shards} <= set(record.excluded_shards)
            if is_empty and await self._topics.is_current(layout):
                await records.replace(record, None)

    async def _include(self, record: SubscriptionRecord, start: StartPosition) -> SubscriptionRecord:
        """Ends the exclusion of this shard. The cursor is stored first, because the record has another start."""
        if self.shard_id not in record.excluded_shards:
            return record
        await self.ensure_cursor(record)
        if record.name not in self.log.cursors:
            floor = await self.position(start)
            await self.log.create_cursor(record.name, record.subscription_id, record.type, floor, record.seeks)
            self._cursor_changed(record.name)
        return await self._topics.subscriptions.set_excluded(record, self.shard_id, is_excluded=False)

    async def _apply_exclusion(self, record: SubscriptionRecord) -> bool:
        """Returns whether a record that excludes this shard is right. If so, drops a cursor that a failure has left."""
        if record.name in self.log.cursors:
            current = await self._topics.subscriptions.current(self.topic, record.name)
            if current is None or self.shard_id not in current.excluded_shards:
                return False
            await self._forget_subscription(record.name)
        self._applied_records[record.name] = record
        return True

    def concerns_others(self, record: SubscriptionRecord) -> bool:
        """Returns whether a record differs from the applied one only in which other shards it excludes."""
        applied, excluded = self._applied_records.get(record.name), record.excluded_shards
        if applied is None or not excluded or (self.shard_id in excluded) == (record.name in self.log.cursors):
            return False
        return replace(applied, excluded_shards=excluded) == record

    def _matching(self, name: str, kind: SubscriptionType, where: Filter, *, is_local: bool) -> Subscription | None:
        """Returns the open subscription if a consumer with these options can attach without reading its record."""
        known = self.subscriptions.get(name)
        if known is None or known.type is not kind or (is_local and name not in self.replication.local):
            return None
        record = self._filter_records.get(name)
        return known if not where or (record is not None and record.admits(where)) else None

    async def store_key_order(self, queue: QueueSubscription, key_ordered: bool) -> None:
        """Stores the order that an attaching consumer asks for, so that later consumers inherit it.

        Raises RpcError(CONSUMER_BUSY or SUBSCRIPTION_NOT_FOUND) or MetadataUnavailable.
        """
        if queue.has_stored(key_ordered):
            return
        if not key_ordered:
            # The former owner's consumers may be about to reconnect, and they depend on the order.
            await asyncio.sleep(self.grace_ends_at - asyncio.get_running_loop().time())
        async with self._subscription_changes:
            if not queue.has_stored(key_ordered):
                queue.check_order(key_ordered)
                records = self._topics.subscriptions
                queue.record_changed(
                    await records.set_key_order(self.topic, queue.name, queue.subscription_id, key_ordered)
                )

    async def _open_subscription(self, record: SubscriptionRecord, began_us: int) -> Subscription:
        if record.name not in self.log.cursors and record.created_us < began_us:
            # A stale record would revive a deleted subscription, whose cursor would then block trimming.
            current = await self._topics.subscriptions.current(self.topic, record.name)
            is_excluded = current is not None and self.shard_id in current.excluded_shards
            if current is None or current.subscription_id != record.subscription_id or is_excluded:
                raise unavailable(
                    f"the metadata store returned stale data: try again (subscription=`{record.name}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        applied = self._applied_records.get(record.name, record)
        await self.ensure_cursor(record)
        if self.log.keeping.ttl_us and not self.log.archive.has_evicted:
            await self.expire()  # A new cursor can begin at stored messages that have expired.
        self._unused.used.add(record.name)
        opened = self._subscription(record)
        if applied.subscription_id == record.subscription_id and applied.key_order_changes > record.key_order_changes:
            opened.record_changed(applied)  # The read was stale, and the watch does not report a change twice.
        opened.is_new = record.created_us >= began_us
        if isinstance(opened, QueueSubscription):
            opened.after_grace = partial(self._drop_expired, record.name)
        if not (isinstance(opened, QueueSubscription) and opened.in_grace_period):
            self._drop_expired(record.name)
        return opened

    async def _open_record(
        self,
        name: str,
        kind: SubscriptionType,
        start: StartPosition | None,
        former: int,
        where: Filter,
        *,
        is_local: bool,
    ) -> SubscriptionRecord:
        """Like `SubscriptionRecords.open`. `former` has the same meaning as in `subscription`."""
        subscriptions = self._topics.subscriptions

        def recall() -> SubscriptionRecord | None:
            """Returns the record that the cursor follows, unless this consumer would have to change it."""
            record = self._applied_records.get(name)
            if record is not None:
                check_filter(self._filter_records.get(name, record), where)
            return record if record and record.type is kind and (record.is_local or not is_local) else None

        read = partial(
            subscriptions.open, self.topic, name, kind, None if former else start, is_local=is_local, where=where
        )
        try:
            return await read_or_recall(read, recall, has_session=self._has_session())
        except RpcError as refused:
            if start is None or refused.reason != common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND:
                raise
            if await subscriptions.is_deleted(self.topic, name, former):
                raise
        return await subscriptions.open(self.topic, name, kind, start, is_local=is_local, where=where)

    async def adopt(self, revision: int = 0) -> None:
        """Makes the shard's cursors match the topic's subscriptions: creates missing cursors and drops obsolete ones.

        Nothing is trimmed until this has been done.

        Args:
            revision: The minimum revision at which to list the subscriptions. The watch may have missed changes up to
                this revision.
        """
        async with self._subscription_changes:
            # The listing must not be stale. A subscription that it missed would get no cursor, and its messages could
            # be trimmed.
            found = await self._topics.subscriptions.all(
                self.topic, max(revision, self.log.ownership.record_revision), hidden=True
            )
            records = {record.name: record for record in found}
            # Each change of the cursors can finish messages. A renamed subscription must get its cursor before the
            # former one is dropped, and before a later subscription skips messages.
            for record in sorted(found, key=lambda record: record.created_us):
                is_lost = self.log.has_lost_cursors and record.name not in self.log.cursors
                if not is_lost and self._starts.cold_start_us(record) is not None:
                    self.log.trimmer.awaited_cursors.add(
                        record.name
                    )  # Opening the shard must not wait for the object store.
                else:
                    await self.ensure_cursor(record, was_lost=self.log.has_lost_cursors)
            for name in [name for name in self.log.cursors if name not in records]:
                await self._drop_subscription(name)
            await self.follow_policy()
            self.log.trimmer.is_held = False

    async def follow_policy(self) -> None:
        """Loads the retention rules from the topic's policy into the log. Raises MetadataUnavailable."""
        rules = self._topics.known_retention(self.topic)
        if rules is None:
            try:
                rules = await self._topics.keeping(self.topic)
            except RpcError:
                return  # The topic is being deleted, or the metadata store returned stale data.
        self.log.keeping = rules

    async def apply_policy(self) -> None:
        """Expires messages and unused subscriptions, and applies filters.

        Call every few seconds, after `follow_policy`. Raises LogReleased.
        """
        self.filtering.sweep()
        if self.log.keeping is not DEFAULT_RULES or self.quota.is_reached or self._unused.has_notes:
            await self.expire()
            await self._delete_unused()
        await self.quota.check_ancestors(self._topics)
        for name in sorted(self.log.trimmer.awaited_cursors):
            await self.subscription_changed(name)

    async def expire(self) -> None:
        """Drops the messages that exceed the policy's TTL or quota from all subscriptions. Raises LogReleased."""
        if self.expiry.deleted_unsent:
            self.expiry.wake_link()
        self.note_consumed(await self.quota.check())
        if self._expected != {} and asyncio.get_running_loop().time() < self.grace_ends_at:
            # The former owner's queue consumers may still reconnect with messages that they hold.
            await self.expiry.note_expired()
        elif self.log.keeping.ttl_us:
            self.note_consumed(await self.expiry.expire())

    def _has_due_times(self) -> bool:
        layout = self._topics.known_layout(self.topic)
        return layout is None or layout.used_by_pulsar

    def _rejected(self, name: str, ranges: Sequence[tuple[int, int]], messages: int) -> None:
        """Called after a subscription's filter has acknowledged messages."""
        self._metrics.filtered_messages.inc(messages)
        self.note_consumed([name])
        if (subscription := self.subscriptions.get(name)) is not None:
            subscription.rejected(ranges)

    def _follow_filter(self, record: SubscriptionRecord) -> None:
        """Applies the record's filter, unless the record is stale. An older filter would skip wanted messages."""
        name, known = record.name, self._filter_records.get(record.name)
        if known is not None and known.subscription_id == record.subscription_id:
            if known.filter_changes >= record.filter_changes:
                return
        elif known is None and not (record.where or record.filter_changes):
            return
        self._filter_records[name] = record
        self.filtering.set(name, record.where)
        if (subscription := self.subscriptions.get(name)) is not None:
            subscription.filter_with(record, partial(self.filtering.apply, name))
        if record.filter_changes and name in self._applied_records:
            self._cursor_changed(name)  # Geo-replication must copy the filter before any later message.

    def _drop_expired(self, name: str) -> None:
        self.note_consumed(self.expiry.drop_noted(name))

    async def _delete_unused(self) -> None:
        """Deletes subscriptions that have had no consumer for the time that the policy specifies."""
        wait_s = 0.0 if self._expected == {} else UNUSED_AFTER_S
        if asyncio.get_running_loop().time() >= self.grace_ends_at + wait_s:
            with_consumers = [name for name, subscription in self.subscriptions.items() if subscription.consumers]
            now_us = self.log.age_time_us()
            # If the broker does not trust its clock, `now_us` is 0 and the use of subscriptions cannot be recorded.
            # Expiry is then treated as off, which clears the timestamps of used subscriptions so that they do not
            # become stale.
            await self._unused.check(with_consumers, self.log.keeping.expire_subscriptions_us if now_us else 0, now_us)

    def note_consumed(self, subscriptions: Iterable[str]) -> None:
        """Checks whether these subscriptions have fully consumed the shard, if it is sealed, and records that."""
        for name in subscriptions if self.is_sealed else ():
            self._drained.note(name)

    async def subscription_changed(self, name: str, reported: SubscriptionRecord | None = None) -> None:
        """Updates the cursor after the subscription's record may have been created, deleted or replaced.

        Args:
            reported: The record that a watch reported.
        """
        async with self.changing(partial(self._topics.subscriptions.current, self.topic, name, reported)) as record:
            await self._follow(name, record)

    @asynccontextmanager
    async def changing(self, load: Callable[[], Awaitable[Record]]) -> AsyncIterator[Record]:
        """Holds `_subscription_changes`, and yields a subscription's record that was loaded while the lock was held.

        If the record's start is in the archive, the lock is first released while the start is looked up, so that an
        object store that hangs does not block the other subscriptions. The log remembers the result.
        """
        looked_up_us = None
        for _ in range(LOOKUPS_MAX):
            async with self._subscription_changes:
                record = await load()
                time_us = None if record is None else self._starts.cold_start_us(record)
                if record is None or time_us is None or time_us == looked_up_us:
                    yield record
                    if record is not None:
                        self.log.trimmer.awaited_cursors.discard(record.name)
                    return
                self.log.trimmer.awaited_cursors.add(record.name)
            await self.log.offset_at(time_us)
            looked_up_us = time_us
        raise unavailable(
            "concurrent seeks keep changing the subscription's position: try again", retry_after_ms=RETRY_AFTER_MS
        )

    async def _follow(self, name: str, record: SubscriptionRecord | None) -> None:
        if record is None:
            await self._drop_subscription(name)
        else:
            await self.ensure_cursor(record)
        self.log.trimmer.awaited_cursors.discard(name)

    async def position(self, start: StartPosition) -> int:
        """Resolves a position to its current offset in this shard, clamped to the start and end of the log."""
        if isinstance(start, AtOffsets):
            start = start.in_shard(self.shard_id)
        if start is Anchor.EARLIEST:
            return self.log.kept_from
        if start is Anchor.UNFINISHED:
            return self.log.unfinished_from
        if start is Anchor.LATEST:
            await self.check_end()
            return self.log.end_offset
        if isinstance(start, AtOffset):
            return min(max(start.offset, self.log.start_offset), self.log.end_offset)
        assert not isinstance(start, Anchor)
        return await self.log.offset_at(start.time_us)

    async def check_end(self) -> None:
        """Confirms the shard's ownership before the caller reports the end of the log as the latest position.

        A new owner may have appended more messages. Raises the same errors as `confirm_owner`.
        """
        if not self.is_sealed:  # The end of a sealed shard is final.
            await self.confirm_owner()

    async def confirm_owner(self) -> None:
        """Confirms that no other broker took over the shard before this call.

        This broker may have been replaced even while its session is alive, because its shards can be claimed while it
        is unresponsive. The bookies can confirm ownership if a ledger is open; otherwise the metadata store is asked.

        Raises:
            RpcError: NOT_OWNER, or UNAVAILABLE if neither the bookies nor the store confirm ownership.
        """
        if await self.log.ownership.ask_bookies() is LedgerOwnership.MINE:
            return
        # If this broker has no session, the metadata store is not responding, and asking it would block the caller.
        if self._has_session():
            with suppress(MetadataError):
                await self.check_owned()
                return
        raise unavailable(
            "this broker cannot confirm that it owns the shard: try again or use another broker "
            f"(shard=`{self.shard_id}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )

    async def skip(
        self, name: str, first: int, end: int, *, for_undo: bool = False, outcome: SkipOutcome | None = None
    ) -> int:
        """Acknowledges the messages with first <= offset < end on behalf of an operator.

        The acknowledgements are durable on return. A consumer that already holds some of the messages is told, and
        `outcome` gets its answers. It may still process them. With `for_undo`, its acknowledgements of them are stored,
        which needs the feature SAFE_DEFAULTS.

        Returns:
            The number of newly acknowledged messages.

        Raises:
            RpcError: SUBSCRIPTION_NOT_FOUND, NOT_PRIMARY or UNAVAILABLE.
            LogReleased: This broker has released the shard's log.
        """
        cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
        if cursor is None:
            raise subscription_not_found(self.topic, name)
        if (refused := self.replication.consumer_refusal(name)) is not None:
            raise refused
        if subscription is not None:
            subscription.note_skip(first, end, outcome or SkipOutcome(), for_undo=for_undo)
        before = cursor.backlog(self.log.end_offset)
        durable = self.acknowledge(name, [(first, end)])
        skipped = before - cursor.backlog(self.log.end_offset)
        if not skipped and subscription is not None and subscription.is_sought:
            raise unavailable(
                f"a seek of the subscription is in progress: try again (subscription=`{name}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        await shield(durable)
        return skipped

    def acknowledge(self, name: str, ranges: Iterable[tuple[int, int]]) -> asyncio.Future[None]:
        """Acknowledges half-open ranges of offsets without a consumer. Durability and errors are as for `log.ack`."""
        parts = [
            (start, min(end, start + RANGE_MESSAGES_MAX))
            for first, end in ranges
            for start in range(first, end, RANGE_MESSAGES_MAX)
        ]
        subscription = self.subscriptions.get(name)
        durable = self.log.ack(name, ranges=parts) if subscription is None else subscription.ack(None, 0, parts)
        self.note_consumed([name])
        return durable

    async def ensure_cursor(
        self, record: SubscriptionRecord, by: ConsumerPort | None = None, *, was_lost: bool = False
    ) -> Attached | None:
        """Creates or moves the cursor to match the record. Returns the new position for consumers after a seek.

        Args:
            was_lost: Whether a missing cursor may have had unacknowledged messages. If so, the new cursor starts at the
                beginning of the log, because redelivering messages is better than losing them.
        """
        self.note_activity()
        cursor = self.log.cursors.get(record.name)
        if cursor is not None and cursor.subscription_id != record.subscription_id:
            if not await self._drop_subscription(record.name):
                raise unavailable(
                    f"the metadata store returned stale data: try again (subscription=`{record.name}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            cursor = None
        if self.shard_id in record.excluded_shards and await self._apply_exclusion(record):
            return None
        self._unused.record_changed(record)
        self.replication.record_changed(record)
        self._follow_filter(record)
        subscription = self.subscriptions.get(record.name)
        if subscription is not None:
            subscription.record_changed(record)
        self.controls.follow(record, subscription)
        moved = None
        if cursor is None:
            floor = self.log.start_offset if was_lost else await self._starts.beginning(record)
            # A filter acknowledges messages far ahead of its consumers, and nobody has handled those.
            acked = [] if was_lost or self._filter_records else await self._starts.finished(record)
            await self.log.create_cursor(record.name, record.subscription_id, record.type, floor, record.seeks, acked)
        elif cursor.seeks < record.seeks:
            async with self.seeking.cursor_moves:
                moved = await self.seeking.move_cursor(
                    record.name, await self._starts.beginning(record), record.seeks, by
                )
        if self.is_sealed:
            self._drained.note(record.name)
        self._applied_records[record.name] = record
        is_new = cursor is None
        if is_hidden(record.name):
            is_new = is_new or record.name not in self._hidden_records
            self._hidden_records[record.name] = record
        if is_new:
            self._cursor_changed(record.name)
        return moved

    def open_hidden(self, name: str, on_unblocked: Callable[[], None]) -> HiddenCursor | None:
        """Returns the cursor of a hidden subscription, or None until the shard has applied the subscription's record.

        The caller must close the result.
        """
        record, cursor = self._hidden_records.get(name), self.log.cursors.get(name)
        if record is None or cursor is None or cursor.subscription_id != record.subscription_id:
            return None
        note_consumed = partial(self.note_consumed, [name])
        return HiddenCursor(self.log, self._topics, record, self._open_hidden, on_unblocked, note_consumed)

    def _cursor_changed(self, name: str) -> None:
        for callback in list(self.on_cursor):
            callback(name)

    def _subscription(self, record: SubscriptionRecord) -> Subscription:
        self.check_served()
        known = self.subscriptions.get(record.name)
        if known is not None and known.type is not record.type:
            if known.ports:
                raise consumer_busy(
                    f"the subscription has consumers of another type: close them first (subscription=`{record.name}`)"
                )
            known.close(unavailable("the subscription's type has changed: open the consumer again"))
            known = None
        if known is None:
            known = self._new_subscription(record)
            known.record_changed(record)
            known.filter_with(self._filter_records.get(record.name, record), partial(self.filtering.apply, record.name))
            self.subscriptions[record.name] = known
            self.controls.follow(record, known)
            if self.log.record.parents:
                known.follow_ancestors(self._topics, record)
            if self.is_sealed:
                self._seal(known)
            if stopped := self.replication.stopped.pop(record.name, None):
                # The switch was undone, and these consumers return with the messages that they hold.
                known.expect_consumers(stopped, asyncio.get_running_loop().time() + RECONNECT_GRACE_S)
            elif self._expected is not None:
                known.expect_consumers(self._expected.get(record.name, ()), self.grace_ends_at)
        return known

    def _new_subscription(self, record: SubscriptionRecord) -> Subscription:
        name, grace_ends_at = record.name, self.grace_ends_at if record.name in self._former_cursors else 0.0
        if record.type is SubscriptionType.QUEUE:
            queue = QueueSubscription(self.log, name, record.subscription_id, grace_ends_at, self._metrics.returned.add)
            queue.former_end = self.log.end_offset if name in self.replication.stopped else self._former_end
            return queue
        stream = StreamSubscription(self.log, name, record.subscription_id, grace_ends_at)
        stream.share(self._topics, self._metrics.assignment_moves.inc)
        return stream

    async def _drop_subscription(self, name: str) -> bool:
        """Closes a deleted subscription and deletes its cursor.

        Returns False, and does nothing, if the cursor's subscription still exists, or if its topic no longer exists.
        See `SubscriptionRecords.is_deleted`.
        """
        cursor = self.log.cursors.get(name)
        if cursor is not None and not await self._topics.subscriptions.is_deleted(
            self.topic, name, cursor.subscription_id
        ):
            return False
        if cursor is not None and name == LINK:
            await self.log.link_deleted(cursor.floor)
        await self._forget_subscription(name)
        return True

    async def _forget_subscription(self, name: str) -> None:
        self._unused.forget(name)
        self.filtering.set(name, ())
        self._filter_records.pop(name, None)
        self.controls.forget(name)
        self._applied_records.pop(name, None)
        self.expiry.lost.pop(name, None)
        self.replication.forget(name)
        subscription = self.subscriptions.pop(name, None)
        if subscription is not None:
            subscription.close(subscription_not_found(self.topic, name))
        if name in self.log.cursors:
            self._hidden_records.pop(name, None)
            await self.log.delete_cursor(name)
            self._cursor_changed(name)

    def is_unordered(self, name: str) -> bool:
        """Returns whether the subscription's messages are known to be consumed in any order."""
        subscription = self.subscriptions.get(name)
        return subscription is not None and subscription.is_unordered

    # --- before and after a split or merge ---

    def layout_changed(self, layout: TopicRecord) -> None:
        """Notifies the subscriptions that shards of the topic, possibly this one, were sealed, created or retired."""
        for subscription in self.subscriptions.values():
            subscription.layout_changed(layout)
        self.controls.layout_changed(layout)
        for hidden in self._open_hidden:
            hidden.layout_changed(layout)

    def _end_subscriptions(self) -> None:
        """Notifies consumers and readers that the shard is sealed, and records which subscriptions have consumed it."""
        for subscription in self.subscriptions.values():
            self._seal(subscription)
        for name in self.log.cursors:
            self._drained.note(name)
        for wake in list(self.log.on_end):
            wake()

    def _seal(self, subscription: Subscription) -> None:
        subscription.seal(lambda: self._drained.note(subscription.name))

    async def _record_consumed(self, name: str, with_slots: bool = False) -> DrainProgress:
        """Records that the subscription has fully consumed the sealed shard, if it has.

        Raises the same errors as `DrainedRecords.write`.

        Args:
            with_slots: If messages remain, record the slots that they are in, provided that those are known.
        """
        async with self.seeking.cursor_moves:
            cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
            if cursor is None or not self.is_sealed:
                return DrainProgress.SETTLED
            left = 0
            if cursor.floor < self.log.end_offset or (subscription is not None and subscription.has_skipped_jobs):
                if subscription is None or not subscription.reports_slots:
                    return DrainProgress.SETTLED
                left = subscription.slots_left() or 0
                if not left or not with_slots:
                    return DrainProgress.LEFT if left else DrainProgress.UNREAD
            drained = left_in(left, cursor.seeks)
            await shield(self.log.ack(name))  # Wait until all earlier acknowledgements are durable.
            await self._topics.drained.write(self.log.ownership, cursor.subscription_id, drained)
            if subscription is not None and not left:
                subscription.mark_consumed()
            return DrainProgress.LEFT if left else DrainProgress.SETTLED

    async def respond_to_descendant(self, name: str, consumer: str) -> AncestorState:
        """Reports a subscription's progress to a descendant that is waiting for this sealed shard.

        Args:
            consumer: The consumer that should become active, or "" for no preference.
        """
        async with self._subscription_changes:
            # A stale read usually does no harm, because the descendant asks again and the watch reports each change.
            # The exception is a subscription whose start is being looked up in the object store. Trimming is suspended
            # during that lookup, and applying a stale record could resume it.
            record = await self._topics.subscriptions.get(self.topic, name)
            is_cold = name in self.log.trimmer.awaited_cursors or (
                record and self._starts.cold_start_us(record) is not None
            )
            if not is_cold:
                await self._follow(name, record)
        if is_cold:
            await self.subscription_changed(name)
        await self._record_consumed(name)
        cursor, subscription = self.log.cursors.get(name), self.subscriptions.get(name)
        backlog = 0 if cursor is None else cursor.backlog(self.log.end_offset)
        has_open_transaction = bool(self.log.transactions.parts)
        if subscription is None:
            return AncestorState("", backlog, has_open_transaction)
        if consumer and isinstance(subscription, StreamSubscription):
            subscription.unite(consumer)
        return AncestorState(subscription.active_consumer, backlog, has_open_transaction)

    def expect_consumers(self, consumers: Consumers) -> None:
        """Records which consumers were attached to the shard on its former owner.

        Each subscription waits for its own consumers until RECONNECT_GRACE_S after the shard was opened.
        """
        self._expected = consumers
        for subscription in self.subscriptions.values():
            subscription.expect_consumers(consumers.get(subscription.name, ()), self.grace_ends_at)

    @property
    def is_sealed(self) -> bool:
        """Whether a split or merge replaced the shard. It accepts no new messages but is still consumed and trimmed."""
        return self.log.record.state is ShardState.SEALED

    @property
    def delayed_messages(self) -> int:
        """The number of delayed messages in all of the shard's queues."""
        return sum(len(cursor.returned.delayed) for cursor in self.log.cursors.values()) - self.leased_messages

    @property
    def leased_messages(self) -> int:
        """The number of leased messages in all of the shard's queues."""
        return sum(cursor.returned.leased_count for cursor in self.log.cursors.values())

    def limit_delays(self, *, broker_is_full: bool) -> None:
        """Tells the queues whether the broker has too many delayed messages."""
        for cursor in self.log.cursors.values():
            cursor.returned.broker_is_full = broker_is_full
        for subscription in self.subscriptions.values():
            subscription.wake()

    @property
    def blocked_subscriptions(self) -> int:
        """The number of subscriptions whose consumers are waiting for ancestors to be fully consumed."""
        return sum(one.is_blocked for one in self.subscriptions.values()) if self.log.record.parents else 0

    def consumers(self) -> Consumers:
        return {name: subscription.consumers for name, subscription in self.subscriptions.items()}
