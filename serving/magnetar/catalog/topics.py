"""Topics in the metadata store: created, listed and deleted by compare-and-set, and watched.

A topic and its shards are created in one transaction. While a topic is marked as being deleted nothing of it is served,
and no subscription or producer can be added: those transactions compare the topic's record.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from magnetar.catalog import companion_topics, layout
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION, Role
from magnetar.catalog.drained_records import AncestorState, AskOwner, DrainedRecords
from magnetar.catalog.errors import (
    RETRY_AFTER_MS,
    already_exists,
    operation_refused,
    too_many_changes,
    topic_name,
    topic_not_found,
)
from magnetar.catalog.internal_topics import TABLE_SUBSCRIPTION, as_internal, is_internal
from magnetar.catalog.layout import SHARDS_MAX, shard_of
from magnetar.catalog.partitions import CannotPartition, Partitions, used_by_kafka, with_partitions
from magnetar.catalog.policy import rules_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.catalog.producer_names import ProducerNames
from magnetar.catalog.subscription_records import SubscriptionRecords
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic, TopicCache, usable
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import shard_creation_operations
from magnetar.metadata.model.codec import decode_subscription, decode_topic, encode_subscription, encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, COUNTER_SUBSCRIPTION, Keyspace
from magnetar.metadata.model.levels import DELIVERY, KAFKA
from magnetar.metadata.model.records import (
    Anchor,
    Policy,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.metadata.store import (
    COMPARES_MAX,
    Change,
    Compare,
    Delete,
    DeletePrefix,
    KeyValue,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    Put,
    absent,
    unchanged,
)
from magnetar.metadata.watch_prefix import Follower
from magnetar.node.rpc import invalid_argument, unavailable
from magnetar.wire.names import check_name, schedule_of

PAGE_KEYS = 1_000

SHARDS_COMPARED = COMPARES_MAX - 2
"""In one transaction, beside the records of the topic and its schedule."""


class TopicCatalog:
    """`on_topic` and `on_subscription` are called with each change that the watches see; None = deleted.

    `on_stored` is called as `on_topic`, and with the revision at which the record was created.
    `on_policy` is called when a topic has changed, with its shards and what they keep, and when a wider policy has,
    with None.
    `on_gap` is called when changes may have been missed. `ask_owner` asks the owner of a sealed shard how far a
    subscription is there; the broker sets it.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace, ids: IdBlocks, now_us: Callable[[], int]) -> None:
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._now_us = now_us
        self._cache = TopicCache(store, keyspace)
        self.subscriptions = SubscriptionRecords(store, keyspace, ids, self._cache, now_us)
        self.producers = ProducerNames(store, keyspace, self._cache)
        self.drained = DrainedRecords(store, keyspace)
        self.policies = PolicyRecords(store, keyspace)
        self.ask_owner: AskOwner = _no_owner
        self.on_topic: list[Callable[[str, TopicRecord | None], None]] = []
        self.on_stored: list[Callable[[str, TopicRecord | None, int], None]] = []
        self.on_gap: list[Callable[[], None]] = []
        self._seen_revision = 0
        """The revision of the last change of a topic that the watch has shown."""
        self.on_policy: Callable[[Sequence[int] | None, RetentionRules | None], None] = lambda shards, keeping: None
        self.on_subscription: list[Callable[[str, str, SubscriptionRecord | None], None]] = []
        self._followers = (
            Follower(store, keyspace.topics_prefix(), self._missed_changes, self._topics_changed, list_keys=False),
            Follower(
                store,
                keyspace.root + "subscriptions/",
                self._missed_changes,
                self._subscriptions_changed,
                list_keys=False,
            ),
            Follower(store, keyspace.drained_prefix(), self.drained.listed, self.drained.changed),
            Follower(store, keyspace.policies_prefix(), self._policies_listed, self._policies_changed),
        )

    async def start(self) -> None:
        for follower in self._followers:
            await follower.start()

    async def close(self) -> None:
        for follower in self._followers:
            await follower.close()

    # --- reading and creating ---

    async def get(self, topic: str) -> TopicRecord:
        """The topic's record, as old as the watch at most. Raises Refused(TOPIC_NOT_FOUND)."""
        return usable(topic, await self._cache.get(topic)).record

    async def read(self, topic: str) -> StoredTopic:
        """The record in the store, for a transaction that compares it. Raises Refused(TOPIC_NOT_FOUND)."""
        return await self._cache.read_usable(topic)

    async def find(self, topic: str) -> StoredTopic | None:
        """The record in the store, also of a topic that is being deleted; None if there is none."""
        return await self._cache.read(topic)

    def written(self, stored: StoredTopic) -> None:
        """This broker has changed the topic: nothing here waits for the watch to show it."""
        topic = stored.record.topic
        self._cache.changed(topic, stored.record, stored.mod_revision)
        for callback in self.on_topic:
            callback(topic, stored.record)

    async def keeping(self, topic: str) -> RetentionRules:
        """What the topic's shards keep, as old as the watches at most. Raises as `get`."""
        return rules_of(await self.get(topic), self.policies.known)

    def known_retention(self, topic: str) -> RetentionRules | None:
        """As `keeping`, without asking the metadata store; None: the topic's record is not cached."""
        stored = self._cache.known(topic)
        return None if stored is None else rules_of(stored.record, self.policies.known)

    def known_layout(self, topic: str) -> TopicRecord | None:
        """The topic's record if it is cached: without asking the metadata store."""
        stored = self._cache.known(topic)
        return None if stored is None else stored.record

    async def layout_with(self, topic: str, shard_id: int) -> TopicRecord:
        """As `get`, but reads the record again if it lacks this shard: it may be older than the cut that created it."""
        record = await self.get(topic)
        return record if shard_of(record, shard_id) is not None else (await self._cache.read_usable(topic)).record

    async def layout_since(self, topic: str, layout_epoch: int) -> TopicRecord:
        """As `get`, but not older than this layout."""
        record = await self.get(topic)
        return record if record.layout_epoch >= layout_epoch else (await self._cache.read_usable(topic)).record

    async def is_current(self, record: TopicRecord) -> bool:
        """Whether the topic still has this layout. Never stale. Raises as `get`."""
        stored = await self._cache.read_usable(record.topic)
        return stored.record.layout_epoch == record.layout_epoch and await self._cache.is_current(stored)

    async def get_or_create(
        self, topic: str, role: Role | None = None, *, may_change: Callable[[], bool] = lambda: True
    ) -> TopicRecord:
        """The topic's record; a new topic has one shard.

        With a role, an existing topic without it is refused; but an ordinary one can get dead letters, if the caller
        `may_change` it: that changes what it keeps. A new one is refused while the cluster's level does not allow it.
        Raises Refused.
        """
        if role is not None and (problem := companion_topics.invalid(topic, role)):
            raise invalid_argument(problem)
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.get(topic)
            if stored is None:
                stored = await self._create_by_use(topic, role)
            if stored is not None and stored.record.deleting:
                raise unavailable(
                    f"the topic is being deleted: try again later topic=`{topic}`", retry_after_ms=RETRY_AFTER_MS
                )
            if (
                stored is not None
                and role is not None
                and companion_topics.with_dead_letters(stored.record, role)
                and may_change()
            ):
                await self._use_for_dead_letters(topic, role)
                continue
            if stored is not None:
                if role is not None and (problem := companion_topics.occupied(stored.record, role)):
                    raise operation_refused(problem)
                return stored.record
        raise too_many_changes("topic", topic)

    async def _use_for_dead_letters(self, topic: str, role: Role) -> None:
        """Changes nothing if another broker has changed the topic meanwhile."""
        if obstacle := await feature_blocker(self._store, self._keyspace, DELIVERY):
            raise operation_refused(f"{obstacle} topic=`{topic}`")
        stored = await self._cache.read_usable(topic)
        after = companion_topics.with_dead_letters(stored.record, role)
        if after is not None:
            put = Put(self._keyspace.topic(topic), encode_topic(after))
            result = await self._store.txn([self._cache.is_unchanged(stored)], [put])
            if result.succeeded:
                self._cache.changed(topic, after, result.revision)

    async def _create_by_use(self, topic: str, role: Role | None) -> StoredTopic | None:
        """None if another broker has created the topic meanwhile, or the source of a schedule was changed."""
        if role is None:
            return await self._try_create(topic, 1, by_use=True)
        if obstacle := await feature_blocker(self._store, self._keyspace, DELIVERY):
            raise operation_refused(f"{obstacle} topic=`{topic}`")
        if role.purpose is not TopicPurpose.SCHEDULE:
            return await self._try_create(topic, 1, by_use=True, role=role)
        source = await self._cache.read_usable(role.source)
        # While the source is the same it is not being deleted: its deletion takes its schedule along.
        still = self._cache.is_unchanged(source)
        return await self._try_create(
            topic, companion_topics.schedule_shards(source.record), role=role, compares=[still]
        )

    async def get_or_create_internal(self, topic: str, shards: int) -> TopicRecord:
        """A topic of `internal_topics.py`. Raises Refused if the cluster's level does not allow it."""
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.get(topic)
            if stored is None:
                await self.check_kafka_allowed(topic)
                stored = await self._try_create(topic, shards)
            if stored is not None:
                return stored.record
        raise too_many_changes("topic", topic)

    async def create(self, topic: str, shards: int, partitions: Partitions | None = None) -> TopicRecord:
        """A new topic with this number of equal shards; `partitions`: each is a partition for Kafka clients.

        Raises Refused(ALREADY_EXISTS, INVALID_ARGUMENT or, for partitions, REFUSED).
        """
        await self.check_creatable(topic, shards, partitions)
        created = await self._try_create(topic, shards, partitions=partitions)
        if created is None:
            raise already_exists("topic", topic)
        return created.record

    async def check_creatable(self, topic: str, shards: int, partitions: Partitions | None = None) -> None:
        """Raises the same as `create`."""
        if not 1 <= shards <= SHARDS_MAX:
            raise invalid_argument(f"a new topic must have 1 to {SHARDS_MAX} shards shards=`{shards}`")
        if await self._cache.read(topic) is not None:
            raise already_exists("topic", topic)
        if partitions is not None:
            await self.check_kafka_allowed(topic)

    async def check_kafka_allowed(self, topic: str) -> None:
        """Older brokers would split the shards, and forget settings. Raises Refused(REFUSED), MetadataUnavailable."""
        if obstacle := await feature_blocker(self._store, self._keyspace, KAFKA):
            raise operation_refused(f"no topic can have partitions yet: {obstacle} topic=`{topic}`")

    async def with_partitions(self, topic: str) -> TopicRecord:
        """The topic's record when a Kafka client uses it: it has partitions from then on. Durable on return.

        Raises Refused(TOPIC_NOT_FOUND, or REFUSED with the reason and the next step), MetadataUnavailable.
        """
        record = await self.get(topic)
        if record.purpose is TopicPurpose.SCHEDULE:
            raise topic_not_found(topic)  # Its messages are not published yet.
        if record.partitions:
            return record
        await self.check_kafka_allowed(topic)
        try:
            stored = await self.change(topic, used_by_kafka)
        except CannotPartition as error:
            raise operation_refused(f"{error} topic=`{topic}`") from None
        self.written(stored)
        return stored.record

    async def _try_create(
        self,
        topic: str,
        shards: int,
        *,
        by_use: bool = False,
        role: Role | None = None,
        partitions: Partitions | None = None,
        compares: Sequence[Compare] = (),
    ) -> StoredTopic | None:
        """None if another broker has created the topic meanwhile."""
        shard_ids = [await self._ids.next_id(COUNTER_SHARD) for _ in range(shards)]
        record, shard_records = layout.new_topic(topic, shard_ids, self._now_us(), by_use=by_use)
        if role is not None:
            record = companion_topics.with_role(record, role)
        if partitions is not None:
            record = with_partitions(record, partitions)
        if is_internal(topic):
            record = as_internal(record)
        key = self._keyspace.topic(topic)
        compares = [absent(key), *compares]
        operations: list[Operation] = [Put(key, encode_topic(record))]
        for shard_record in shard_records:
            more_compares, more_operations = shard_creation_operations(self._keyspace, shard_record)
            compares.extend(more_compares)
            operations.extend(more_operations)
        if record.purpose is TopicPurpose.SCHEDULE:
            operations.append(await self._own_subscription(topic, SCHEDULE_SUBSCRIPTION))
        if is_internal(topic):
            operations.append(await self._own_subscription(topic, TABLE_SUBSCRIPTION))
        try:
            result = await self._store.txn(compares, operations)
        except MetadataUnavailable:
            # Shard ids are used once: a record with these ids is ours. If it is absent it may still appear.
            stored = await self._cache.read(topic)
            if stored is None:
                raise
            return stored if stored.record == record else None
        return StoredTopic(record, result.revision) if result.succeeded else None

    async def _own_subscription(self, topic: str, name: str) -> Operation:
        number = await self._ids.next_id(COUNTER_SUBSCRIPTION)
        record = SubscriptionRecord(topic, name, number, SubscriptionType.QUEUE, Anchor.EARLIEST, self._now_us())
        return Put(self._keyspace.subscription(topic, name), encode_subscription(record))

    async def chosen(self, topic: str) -> TopicRecord:
        """A person has chosen the number of shards of a topic that appeared by use. Durable on return.

        Raises Refused(ALREADY_EXISTS) if that was so before, TOPIC_NOT_FOUND; MetadataUnavailable.
        """

        def choose(record: TopicRecord) -> TopicRecord:
            if not record.by_use:
                raise already_exists("topic", topic)
            return replace(record, by_use=False)

        return (await self.change(topic, choose)).record

    async def change_policy(self, topic: str, change: Callable[[Policy], Policy]) -> None:
        """As `change`."""
        await self.change(topic, lambda record: replace(record, policy=change(record.policy)))

    async def change(self, topic: str, change: Callable[[TopicRecord], TopicRecord]) -> StoredTopic:
        """Durable on return. Raises what `change` raises, Refused(TOPIC_NOT_FOUND), MetadataUnavailable."""
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.read_usable(topic)
            after = change(stored.record)
            if after == stored.record:
                return stored
            put = Put(self._keyspace.topic(topic), encode_topic(after))
            result = await self._store.txn([self._cache.is_unchanged(stored)], [put])
            if result.succeeded:
                return StoredTopic(after, result.revision)
        raise too_many_changes("topic", topic)

    async def page(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        """At most `limit` names of topics after that one, and whether there are more; prefix as `tenant/namespace`.

        Those of the brokers themselves are left out.
        """
        key_prefix = self._keyspace.topics_prefix(*_namespace(prefix))
        names: list[str] = []
        last = self._keyspace.topic(topic_name(after)) if after else ""
        while True:
            page = await self._store.range(key_prefix, after=last, limit=min(limit + 1, PAGE_KEYS))
            for item in page.items:
                name = self._keyspace.parse_topic(item.key)
                if not decode_topic(item.value).deleting and not is_internal(name):
                    names.append(name)
            if len(names) > limit or not page.more:
                return names[:limit], len(names) > limit
            last = page.items[-1].key

    async def all(self) -> AsyncIterator[TopicRecord]:
        """The records of all topics, including those that are being deleted."""
        async for item in listing.items(self._store, self._keyspace.topics_prefix()):
            yield decode_topic(item.value)

    async def beginning_with(self, start: str) -> AsyncIterator[tuple[TopicRecord, int]]:
        """The records of topics whose full names begin so, and the revisions at which they were created.

        `start` has tenant and namespace. The listing is not older than the last change that was reported.
        """
        tenant, namespace, name = start.split("/", 2)
        prefix = self._keyspace.topics_prefix(tenant, namespace) + name
        async for item in listing.items(self._store, prefix, at_least=self._seen_revision):
            yield decode_topic(item.value), item.create_revision

    # --- deleting: mark the topic, delete its shards, then delete the rest ---

    async def mark_deleting(self, topic: str) -> TopicRecord:
        """From now on nothing of the topic is served. Returns its record, also if the topic was marked before.

        Raises Refused(TOPIC_NOT_FOUND).
        """
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.read(topic)
            if stored is None:
                raise topic_not_found(topic)
            if stored.record.deleting:
                return stored.record
            put = Put(self._keyspace.topic(topic), encode_topic(layout.deleting(stored.record)))
            await self._store.txn([self._cache.is_unchanged(stored)], [put])
        raise too_many_changes("topic", topic)

    async def mark_schedule(self, topic: str) -> TopicRecord | None:
        """As `mark_deleting`, for the schedule of a topic that is marked itself.

        None if there is none, or the deletion is over: then the name may belong to a new topic with a schedule.
        """
        for _ in range(CAS_ATTEMPTS):
            schedule = await self._cache.read(schedule_of(topic))
            if schedule is None or schedule.record.purpose is not TopicPurpose.SCHEDULE:
                return None
            source = await self._cache.read(topic)
            if source is None or not source.record.deleting:
                return None
            if schedule.record.deleting:
                return schedule.record
            compares = [self._cache.is_unchanged(source), self._cache.is_unchanged(schedule)]
            put = Put(self._keyspace.topic(schedule.record.topic), encode_topic(layout.deleting(schedule.record)))
            await self._store.txn(compares, [put])
        raise too_many_changes("topic", schedule_of(topic))

    async def marked(self, topic: str) -> TopicRecord | None:
        """The topic's record if it is marked as being deleted."""
        stored = await self._cache.read(topic)
        return stored.record if stored is not None and stored.record.deleting else None

    async def finish_deleting(self, topic: str) -> None:
        """Deletes subscriptions, producers and record of a marked topic.

        Raises Refused while it still has shards or a schedule: a read may have hidden that, or the topic's mark. A new
        topic with this name would get the messages that wait there.

        Deleted shards leave the record first, some at a time: a topic may have more than one transaction can compare.
        """
        refused = 0
        while refused < CAS_ATTEMPTS:
            stored = await self._cache.read(topic)
            if stored is None or not stored.record.deleting:
                return  # It is deleted; a record that is not marked is a new topic of that name.
            some, others = stored.record.shards[:SHARDS_COMPARED], stored.record.shards[SHARDS_COMPARED:]
            shards = [self._keyspace.shard(shard.shard_id) for shard in some]
            compares = [self._cache.is_unchanged(stored), *(absent(key) for key in shards)]
            if others:
                without = replace(stored.record, shards=others)
                if (
                    await self._store.txn(compares, [Put(self._keyspace.topic(topic), encode_topic(without))])
                ).succeeded:
                    continue
            else:
                schedule = await self._cache.read(schedule_of(topic))
                if schedule is not None and schedule.record.purpose is TopicPurpose.SCHEDULE:
                    raise unavailable(
                        f"the schedule of the topic is still being deleted: try again topic=`{topic}`",
                        retry_after_ms=RETRY_AFTER_MS,
                    )
                revision = 0 if schedule is None else schedule.mod_revision
                compares.append(unchanged(self._keyspace.topic(schedule_of(topic)), revision))
                with suppress(MetadataUnavailable):  # It may have taken effect: the record is read again.
                    if (await self._store.txn(compares, self._last_deletions(topic))).succeeded:
                        self._cache.forget(topic)
                        return
            refused += 1
            remaining = [key for key in shards if await self._store.get(key) is not None]
            if remaining:
                raise unavailable(
                    f"shards of the topic are still being deleted: try again topic=`{topic}` shards=`{len(remaining)}`",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        raise too_many_changes("topic", topic)

    def _last_deletions(self, topic: str) -> list[Operation]:
        return [
            DeletePrefix(self._keyspace.subscriptions_prefix(topic)),
            DeletePrefix(self._keyspace.producers_prefix(topic)),
            Delete(self._keyspace.topic(topic)),
        ]

    # --- watching ---

    def _missed_changes(self, _keys: Sequence[KeyValue]) -> None:
        self._cache.missed_changes()
        for callback in self.on_gap:
            callback()

    def _topics_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            topic = self._keyspace.parse_topic(change.key)
            record = None if change.current is None else decode_topic(change.current.value)
            if record is not None:
                self.on_policy([shard.shard_id for shard in record.shards], rules_of(record, self.policies.known))
            self._cache.changed(topic, record, change.revision)
            for callback in self.on_topic:
                callback(topic, record)
            self._seen_revision = max(self._seen_revision, change.revision)
            for on_stored in self.on_stored:
                on_stored(topic, record, 0 if change.current is None else change.current.create_revision)

    def _policies_listed(self, found: Sequence[KeyValue]) -> None:
        before = self.policies.known
        self.policies.listed(found)
        if self.policies.known != before:
            self.on_policy(None, None)

    def _policies_changed(self, changes: Sequence[Change]) -> None:
        self.policies.changed(changes)
        self.on_policy(None, None)

    def _subscriptions_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            topic, name = self._keyspace.parse_subscription(change.key)
            record = None if change.current is None else decode_subscription(change.current.value)
            for callback in self.on_subscription:
                callback(topic, name, record)


async def _no_owner(topic: str, shard_id: int, _subscription: str, _consumer: str) -> AncestorState:
    raise unavailable(f"no owner can be asked topic=`{topic}` shard=`{shard_id}`")


def _namespace(prefix: str) -> list[str]:
    """The parts of `tenant` or `tenant/namespace`; none for an empty prefix."""
    parts = [part for part in prefix.removesuffix("/").split("/") if prefix]
    if len(parts) > 2:
        raise invalid_argument(f"a prefix must be tenant or tenant/namespace prefix=`{prefix[:300]}`")
    try:
        return [check_name(kind, part) for kind, part in zip(("tenant", "namespace"), parts, strict=False)]
    except ValueError as error:
        raise invalid_argument(str(error)) from None
