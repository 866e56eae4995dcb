"""Records of a topic's subscriptions in the metadata store, changed by compare-and-set."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from weakref import WeakValueDictionary

from magnetar.catalog.errors import (
    already_exists,
    operation_refused,
    subscription_not_found,
    too_many_changes,
)
from magnetar.catalog.geo_records import GeoRecords
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.catalog.shadow_records import ShadowRecords, seek_refusal
from magnetar.catalog.shard_history import why_foreign
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, TopicCache
from magnetar.catalog.updates import RecordUpdater
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import feature_blocker, read_level
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.linearizable import compare_with_present, read_present
from magnetar.metadata.model.codec import decode_subscription, encode_subscription, start_position_from_message
from magnetar.metadata.model.keyspace import COUNTER_SUBSCRIPTION, Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.metadata.model.records import (
    Anchor,
    AtOffsets,
    CursorMove,
    StartPosition,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.metadata.store import Compare, MetadataStore, MetadataUnavailable, Put, absent, exists, unchanged
from magnetar.metadata.txns.subscriptions import seek_txn, sought
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.v1 import common_pb2, metadata_pb2
from magnetar.wire.filters import Filter, InvalidFilter, covers, filter_from_messages, filter_text
from magnetar.wire.names import REDRIVE, SCHEDULE_SUFFIX, is_hidden

FIRST_EPOCH = 1
"""The layout epoch of a topic that was never resharded.

Subscription records omit this value, as the records of older releases do.
"""

NOTE_S = 2.0


class _Amendment:
    """Changes of a subscription's excluded shards that are written together. `stored` is the resulting record."""

    def __init__(self) -> None:
        self.is_excluded: dict[int, bool] = {}
        self.stored: SubscriptionRecord | None = None

    def applied_to(self, record: SubscriptionRecord) -> SubscriptionRecord:
        others = [one for one in record.excluded_shards if one not in self.is_excluded]
        return replace(record, excluded_shards=(*others, *(one for one, wanted in self.is_excluded.items() if wanted)))


class SubscriptionRecords:
    """Reads and changes the records. `shadows` has the part that concerns replicated subscriptions."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        ids: IdBlocks,
        topics: TopicCache,
        now_us: Callable[[], int],
        geo: GeoRecords,
        policies: PolicyRecords,
    ) -> None:
        self.shadows = ShadowRecords(store, keyspace, ids, topics, geo, policies, now_us)
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._topics = topics
        self._now_us = now_us
        # All partitions of a topic change the same record at once, and would use up each other's attempts.
        self._amending = asyncio.Lock()
        self._amendments = WeakValueDictionary[int, _Amendment]()
        """The changes that wait for that lock, by subscription ID."""

    async def get(self, topic: str, name: str) -> SubscriptionRecord | None:
        found = await self._store.get(self._keyspace.subscription(topic, name))
        return None if found is None else decode_subscription(found.value)

    async def current(
        self, topic: str, name: str, reported: SubscriptionRecord | None = None
    ) -> SubscriptionRecord | None:
        """Like `get`, but never returns a stale record.

        A shard calls this when the metadata watch reports a change, which happens only once per change. If the read
        were stale, the shard would miss the change permanently and could skip messages. A read may be stale but a
        transaction is not, so the result is confirmed with a transaction. No confirmation is needed if the result
        equals `reported`, the record that the watch delivered.

        Raises MetadataUnavailable, or RpcError if reads remain stale.
        """
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            found = await self._store.get(key)
            record = None if found is None else decode_subscription(found.value)
            if record is not None and record == reported:
                return record
            is_present = absent(key) if found is None else unchanged(key, found.mod_revision)
            present = await compare_with_present(self._store, self._keyspace, is_present)
            if present.succeeded:
                return record
            # A record that keeps changing would fail every confirmation, but a read after the transaction needs none.
            if (read := await self._store.range(key, limit=1)).revision >= present.revision:
                return next((decode_subscription(item.value) for item in read.items if item.key == key), None)
        raise too_many_changes("subscription", name)

    async def revision(self) -> int:
        """Returns the store's current revision, for use with `all`. Raises MetadataUnavailable."""
        return (await compare_with_present(self._store, self._keyspace)).revision

    async def _holds(self, *compares: Compare) -> bool:
        return (await compare_with_present(self._store, self._keyspace, *compares)).succeeded

    async def created_at(self, topic: str, name: str) -> int:
        """Returns the revision at which the subscription's record was created, or 0 if there is no record."""
        found = await self._store.get(self._keyspace.subscription(topic, name))
        return 0 if found is None else found.create_revision

    async def is_deleted(self, topic: str, name: str, subscription_id: int) -> bool:
        """Returns whether the subscription with this ID was deleted: its record is missing, but the topic's record
        exists.

        Call this before deleting any of the subscription's data. If the topic's record is missing too, the metadata may
        have been lost and may yet be restored from a backup, so the data must be kept.

        Raises MetadataUnavailable, or RpcError if reads remain stale.
        """
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            found = await self._store.get(key)
            if found is not None and decode_subscription(found.value).subscription_id == subscription_id:
                return False
            is_present = absent(key) if found is None else unchanged(key, found.mod_revision)
            topic_key = self._keyspace.topic(topic)
            if await self._holds(is_present, exists(topic_key)):
                return True
            if await self._holds(absent(topic_key)):
                return False
        raise too_many_changes("subscription", name)

    async def all(self, topic: str, at_least: int = 0, *, hidden: bool = False) -> list[SubscriptionRecord]:
        """Returns the topic's subscriptions in name order, as of revision `at_least` or later.

        The hidden subscriptions are included only if `hidden` is true. Raises MetadataUnavailable.
        """
        found = listing.items(self._store, self._keyspace.subscriptions_prefix(topic), at_least=at_least)
        records = [decode_subscription(item.value) async for item in found]
        return [record for record in records if hidden or not is_hidden(record.name)]

    async def check_free(self, topic: str) -> None:
        """Raises RpcError if the topic is a schedule topic, which allows only its own built-in subscription."""
        stored = await self._topics.get(topic)
        if stored is not None and stored.record.purpose is TopicPurpose.SCHEDULE:
            raise operation_refused(
                f"this topic holds the scheduled messages of {stored.record.source} and cannot be consumed directly: "
                f"subscribe to that topic instead (topic=`{topic}`)"
            )

    async def create(
        self,
        topic: str,
        name: str,
        kind: SubscriptionType,
        start: StartPosition,
        mark: bytes = b"",
        *,
        is_local: bool = False,
        where: Filter = (),
        excluded_shards: tuple[int, ...] = (),
        may_change_type: bool = False,
    ) -> SubscriptionRecord:
        """Creates a subscription. The record is durable on return.

        `mark` is a unique request ID that makes retries safe. If the subscription was already created with the same
        `mark`, returns the existing record. An empty mark matches nothing. With `is_local`, the subscription is never
        replicated to another cluster.

        Raises RpcError(ALREADY_EXISTS, INVALID_ARGUMENT, TOPIC_NOT_FOUND or NOT_PRIMARY) and the errors of
        `check_free`.
        """
        await self.check_free(topic)
        start = await self._storable(start)
        number = await self._ids.next_id(COUNTER_SUBSCRIPTION)
        marks = (mark,) if mark else ()
        record = SubscriptionRecord(
            topic, name, number, kind, start, self._now_us(), seek_marks=marks, is_local=is_local, where=where
        )
        record = replace(record, excluded_shards=excluded_shards, may_change_type=may_change_type)
        return await self._insert(record, mark)

    async def _storable(self, start: StartPosition) -> StartPosition:
        """Below level 13, topics without a retention delete finished messages, and clients refuse the other topics."""
        if start is not Anchor.UNFINISHED:
            return start
        is_known = await read_level(self._store, self._keyspace) >= FEATURE_LEVELS[SAFE_DEFAULTS]
        return start if is_known else Anchor.EARLIEST

    async def _check_finished_known(self, topic: TopicRecord, name: str) -> None:
        """Raises RpcError(REFUSED) for the first subscription of a topic that was restored from an archive."""
        if topic.geo.archived_us and not await self.all(topic.topic):
            raise operation_refused(
                "the topic was restored from an archive, which does not record the messages that were finished: start "
                f"its first subscription at earliest, latest or a time (topic=`{topic.topic}` subscription=`{name}`)"
            )

    async def recreate(self, former: SubscriptionRecord, start: StartPosition, mark: bytes) -> SubscriptionRecord:
        """Like `create`, with the settings of a deleted subscription. If the name is taken, returns that record."""
        number = await self._ids.next_id(COUNTER_SUBSCRIPTION)
        record = replace(former, subscription_id=number, start=start, created_us=self._now_us(), seek_marks=(mark,))
        try:
            return await self._insert(replace(record, layout_epoch=0, begun_us=0, seeks=0, used_us=0, geo=None), mark)
        except RpcError as refused:
            is_taken = refused.reason == common_pb2.ERROR_REASON_ALREADY_EXISTS
            if not is_taken or (found := await self.current(former.topic, former.name)) is None:
                raise
            return found

    async def _insert(self, record: SubscriptionRecord, mark: bytes) -> SubscriptionRecord:
        topic, name, number, start = record.topic, record.name, record.subscription_id, record.start
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            stored = await self._topics.read_usable(topic)
            problem = why_foreign(stored.record, dict(start.offsets)) if isinstance(start, AtOffsets) else ""
            if problem and await self.get(topic, name) is None:  # An existing subscription ignores the start.
                raise invalid_argument(problem)
            if start is Anchor.UNFINISHED:
                await self._check_finished_known(stored.record, name)
            if stored.record.layout_epoch > FIRST_EPOCH:
                record = replace(record, layout_epoch=stored.record.layout_epoch)
            created, (compares, operations) = await self.shadows.creation(stored, record)
            try:
                compares += [self._topics.is_unchanged(stored), absent(key)]
                if (await self._store.txn(compares, operations)).succeeded:
                    return created
            except MetadataUnavailable:
                pass  # IDs are never reused, so a record with this ID was written by this call.
            found = await self.get(topic, name)
            if found is not None and (found.subscription_id == number or mark in found.seek_marks):
                return found
            if found is not None:
                raise already_exists("subscription", name)
        raise too_many_changes("subscription", name)

    async def open(
        self,
        topic: str,
        name: str,
        kind: SubscriptionType,
        start: StartPosition | None,
        *,
        is_local: bool = False,
        where: Filter = (),
    ) -> SubscriptionRecord:
        """Returns the record for a consumer that opens the subscription with the given type.

        A missing subscription is created if `start` is given. A subscription without a type gets this type, and a
        `kind` of UNDECIDED accepts any type. `is_local` is as in `create`, and also marks an existing subscription.

        Raises RpcError(CONSUMER_BUSY) if the subscription has a different type or filter, and the errors of
        `check_free`.
        """
        await self.check_free(topic)
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            found = await self._store.get(key)
            if found is None and start is None:
                found = await read_present(self._store, self._keyspace, key)
            if found is None:
                if start is None:
                    raise subscription_not_found(topic, name)
                try:
                    return await self.create(topic, name, kind, start, is_local=is_local, where=where)
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                        raise
                    continue
            record = decode_subscription(found.value)
            if not record.admits(where) and not await self._holds(unchanged(key, found.mod_revision)):
                continue  # The read was stale, and the filter may have been replaced since.
            check_filter(record, where)
            has_type = kind in (record.type, SubscriptionType.UNDECIDED)
            if not has_type and record.type is not SubscriptionType.UNDECIDED:
                raise _other_type(record)
            if has_type and (record.is_local or not is_local):
                return record
            record = replace(record, type=record.type if has_type else kind, is_local=record.is_local or is_local)
            is_unchanged = unchanged(key, found.mod_revision)
            if (await self._store.txn([is_unchanged], [Put(key, encode_subscription(record))])).succeeded:
                return record
        raise too_many_changes("subscription", name)

    async def set_key_order(self, topic: str, name: str, subscription_id: int, key_ordered: bool) -> SubscriptionRecord:
        """Turns the key order of a queue on or off.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND) or MetadataUnavailable.
        """
        return await self._update(
            topic, name, subscription_id, lambda one: one.with_key_order(key_ordered, protects=True)
        )

    async def set_filter(self, topic: str, name: str, where: Filter, *, allow_drop: bool, dry_run: bool) -> Filter:
        """Replaces the filter, and returns the one before it. The record is durable on return.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND, REFUSED or NOT_PRIMARY), MetadataUnavailable, and the errors of
        `check_free`.
        """
        await self.check_free(topic)
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            found = await read_present(self._store, self._keyspace, key)
            if found is None:
                raise subscription_not_found(topic, name)
            record = decode_subscription(found.value)
            if record.where == where:
                return where
            if not allow_drop and not covers(where, record.where):
                raise operation_refused(
                    "the new filter would drop waiting messages that only the present one matches: confirm that with "
                    "allow_drop=True or --allow-drop "
                    f"(subscription=`{name}` filter=`{filter_text(record.where)[:500]}`)"
                )
            changed, compares = await self.shadows.filter_change(record.with_filter(where))
            compares.append(unchanged(key, found.mod_revision))
            if dry_run or (await self._store.txn(compares, [Put(key, encode_subscription(changed))])).succeeded:
                return record.where
        raise too_many_changes("subscription", name)

    async def note_move(self, record: SubscriptionRecord, only: str, *, is_seek: bool) -> None:
        """Notes a skip, or a seek in single shards, so that the history of the record lists it for undo.

        It never fails, because the move has been made. Redrives and cancellations skip message by message, and are not
        noted.
        """
        if is_hidden(record.name) or record.name == REDRIVE or record.topic.endswith(SCHEDULE_SUFFIX):
            return
        move = CursorMove(self._now_us(), only, is_seek)
        with suppress(TimeoutError, MetadataUnavailable, RpcError):
            async with asyncio.timeout(NOTE_S):
                if not await feature_blocker(self._store, self._keyspace, SAFE_DEFAULTS):
                    await self._update(
                        record.topic, record.name, record.subscription_id, lambda one: replace(one, last_move=move)
                    )

    async def change_controls(
        self, record: SubscriptionRecord, change: Callable[[SubscriptionRecord], SubscriptionRecord]
    ) -> SubscriptionRecord:
        """Stores a new pause or new limits. The record is durable on return.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND or NOT_PRIMARY), MetadataUnavailable, and the errors of `change`.
        """
        key = self._keyspace.subscription(record.topic, record.name)
        for _ in range(CAS_ATTEMPTS):
            found = await read_present(self._store, self._keyspace, key)
            current = None if found is None else decode_subscription(found.value)
            if found is None or current is None or current.subscription_id != record.subscription_id:
                raise subscription_not_found(record.topic, record.name)
            compares = [*await self.shadows.controls_change(current), unchanged(key, found.mod_revision)]
            if (changed := change(current)) == current:
                return current
            # An idle shard does not notice a pause, after which an old timestamp would let the subscription expire.
            changed = replace(changed, used_us=0)
            if (await self._store.txn(compares, [Put(key, encode_subscription(changed))])).succeeded:
                return changed
        raise too_many_changes("subscription", record.name)

    async def set_type(self, record: SubscriptionRecord, kind: SubscriptionType) -> SubscriptionRecord:
        """Sets the type if it is undecided or may change. Raises RpcError(SUBSCRIPTION_NOT_FOUND) or MetadataError."""

        def change(current: SubscriptionRecord) -> SubscriptionRecord:
            if current.type is kind or not (current.may_change_type or current.type is SubscriptionType.UNDECIDED):
                return current
            return replace(current.with_key_order(False), type=kind, may_change_type=True)

        return await self._update(record.topic, record.name, record.subscription_id, change)

    async def set_excluded(self, record: SubscriptionRecord, shard_id: int, *, is_excluded: bool) -> SubscriptionRecord:
        """Adds a shard to `excluded_shards` or removes it. Raises the same errors as `set_type`.

        Concurrent calls share one write, because every shard of the topic has to look at every version of the record.
        """
        number = record.subscription_id
        amendment = self._amendments.setdefault(number, _Amendment())
        amendment.is_excluded[shard_id] = is_excluded
        try:
            async with self._amending:
                if amendment.stored is None:
                    if self._amendments.get(number) is amendment:
                        del self._amendments[number]
                    amendment.stored = await self._update(record.topic, record.name, number, amendment.applied_to)
                return amendment.stored
        finally:
            # After a failure, the next caller repeats the write. It must not undo a later change of this shard.
            amendment.is_excluded.pop(shard_id, None)

    async def _update(
        self, topic: str, name: str, subscription_id: int, change: Callable[[SubscriptionRecord], SubscriptionRecord]
    ) -> SubscriptionRecord:
        def checked(record: SubscriptionRecord | None) -> SubscriptionRecord:
            if record is None or record.subscription_id != subscription_id:
                raise subscription_not_found(topic, name)
            return change(record)

        updater = RecordUpdater(
            self._store, self._keyspace, "subscription", decode_subscription, encode_subscription, None
        )
        changed, _ = await updater.update(self._keyspace.subscription(topic, name), name, checked)
        assert changed is not None
        return changed

    async def seek(self, topic: str, name: str, start: StartPosition, mark: bytes) -> SubscriptionRecord:
        """Moves the subscription to a position in all shards. Each shard applies the returned record.

        The record is durable on return. A seek that was already made with the same `mark` (a unique request ID) is not
        repeated, so newer seeks stay in effect.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND or TOPIC_NOT_FOUND), MetadataUnavailable, and the errors of `check_free`
        and `check_seekable`.
        """
        await self.check_free(topic)
        if start is Anchor.UNFINISHED:
            raise invalid_argument("only a new subscription can start at the oldest unfinished message: seek to a time")
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            stored = await self._topics.read_usable(topic)
            found = await self._store.get(key) or await read_present(self._store, self._keyspace, key)
            if found is None:
                raise subscription_not_found(topic, name)
            record = decode_subscription(found.value)
            if mark in record.seek_marks:
                return record
            if record.geo is not None:
                await self.check_seekable(topic, name)
                continue
            record = sought(record, stored.record, start, mark, self._now_us())
            txn = seek_txn(self._keyspace, found.mod_revision, stored.mod_revision, record)
            if (await self._store.txn(*txn)).succeeded:
                return record
        raise too_many_changes("subscription", name)

    async def check_seekable(self, topic: str, name: str) -> None:
        """Raises RpcError(REFUSED) if the subscription is replicated, because its copy could not follow a seek."""
        record = await self.current(topic, name)
        if record is not None and record.geo is not None and self.shadows.catch_up is not None:
            await self.shadows.catch_up(topic)  # The policy may have changed just before the seek.
            record = await self.current(topic, name)
        if record is not None and record.geo is not None:
            raise seek_refusal(record)

    async def replace(self, record: SubscriptionRecord, after: SubscriptionRecord | None) -> bool:
        """Replaces `record` with `after`, or deletes the subscription if `after` is None.

        Does nothing and returns False if the stored record differs from `record`.
        """
        key = self._keyspace.subscription(record.topic, record.name)
        found = await self._store.get(key)
        if found is None or decode_subscription(found.value) != record:
            return False
        if after is None:
            compares, operations = await self.shadows.deletion(record)
        else:
            compares, operations = [], [Put(key, encode_subscription(after))]
        return (await self._store.txn([unchanged(key, found.mod_revision), *compares], operations)).succeeded

    async def delete(self, topic: str, name: str) -> SubscriptionRecord:
        """Deletes and returns the record. The owners of the topic's shards then drop the subscription's cursors.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND or NOT_PRIMARY) and the errors of
        `check_free`.
        """
        await self.check_free(topic)
        key = self._keyspace.subscription(topic, name)
        for _ in range(CAS_ATTEMPTS):
            found = await self._store.get(key) or await read_present(self._store, self._keyspace, key)
            if found is None:
                raise subscription_not_found(topic, name)
            record = decode_subscription(found.value)
            compares, operations = await self.shadows.deletion(record)
            try:
                if (await self._store.txn([unchanged(key, found.mod_revision), *compares], operations)).succeeded:
                    return record
            except MetadataUnavailable:
                left = await self.current(topic, name)
                if left is not None and left.subscription_id == record.subscription_id:
                    raise
                # The delete took effect. Report success, because a retry would fail with SUBSCRIPTION_NOT_FOUND.
                return record
        raise too_many_changes("subscription", name)


def requested_start(message: metadata_pb2.StartPosition, rules: RetentionRules) -> StartPosition:
    """Returns where a native client's new subscription starts.

    A client of 0.6.0 asks for the earliest message by default in several places. It gets what that version would have
    kept, because it would otherwise repeat a week of finished messages.
    """
    start = start_position_from_message(message)
    was_deleted = rules.has_default and not rules.keeps_acknowledged
    return Anchor.UNFINISHED if start is Anchor.EARLIEST and was_deleted and not message.with_finished else start


def requested_filter(conditions: Collection[metadata_pb2.FilterCondition]) -> Filter:
    """Returns the filter of a request. Raises RpcError(INVALID_ARGUMENT)."""
    try:
        return filter_from_messages(conditions)
    except InvalidFilter as error:
        raise invalid_argument(str(error)) from None


def check_filter(record: SubscriptionRecord, wanted: Filter) -> None:
    """Raises RpcError(CONSUMER_BUSY) if a consumer names a filter that the subscription neither has nor had."""
    if not record.admits(wanted):
        raise RpcError(
            common_pb2.ERROR_REASON_CONSUMER_BUSY,
            "the subscription was created with another filter, or was given one later: replace it with `magnetar "
            "subscriptions set-filter`, or omit the filter to use that one "
            f"(subscription=`{record.name}` filter=`{filter_text(record.where)[:500]}`)",
        )


def _other_type(record: SubscriptionRecord) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_CONSUMER_BUSY,
        f"the subscription has another type: use that type or another name (topic=`{record.topic}` "
        f"subscription=`{record.name}` type=`{record.type.name.lower()}`)",
    )
