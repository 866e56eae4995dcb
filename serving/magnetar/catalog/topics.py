"""Creates, lists, watches and deletes topics in the metadata store. Changes use compare-and-set.

A topic and its shards are created in one transaction. While a topic is marked as being deleted, no part of it is
served. No subscription or producer can be added either, because the transactions that add them fail if the topic's
record has changed.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from magnetar.catalog import companion_topics, geo_topics, layout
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
from magnetar.catalog.exclusivity import ExclusivityRecords
from magnetar.catalog.geo_records import GeoRecords, namespace_of
from magnetar.catalog.internal_topics import OFFSETS_VIEW, TABLE_SUBSCRIPTION, as_internal, is_internal
from magnetar.catalog.layout import SHARDS_MAX, shard_of
from magnetar.catalog.limit_records import LimitRecords
from magnetar.catalog.partitions import CannotPartition, Partitions, used_by_kafka, with_partitions
from magnetar.catalog.policy import rules_of
from magnetar.catalog.policy_records import DeclaredNames, PolicyRecords
from magnetar.catalog.producer_names import ProducerNames
from magnetar.catalog.subscription_records import FIRST_EPOCH, SubscriptionRecords
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic, TopicCache, usable
from magnetar.catalog.topic_limits import Admission, TopicLimits
from magnetar.catalog.updates import RecordChange, result_of, update_topic
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import shard_creation_operations
from magnetar.metadata.model.codec import decode_subscription, decode_topic, encode_subscription, encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, COUNTER_SUBSCRIPTION, Keyspace
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import (
    Anchor,
    AtOffset,
    LinkState,
    Policy,
    ShardRecord,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.metadata.model.undo import is_replaced, reserved_name
from magnetar.metadata.outage import LastKnownRecords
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
from magnetar.node.authorization import Caller
from magnetar.node.rpc import invalid_argument, unavailable
from magnetar.runtime.supervisor import Supervisor
from magnetar.wire.names import LINK, check_name, schedule_of

PAGE_KEYS = 1_000

SHARDS_COMPARED = COMPARES_MAX - 2
"""Number of shard keys compared in one transaction, in addition to the records of the topic and its schedule topic."""


class TopicCatalog:
    """A broker's access to topics and their related records in the metadata store.

    Attributes:
        on_topic: Called with each topic change that the watch sees. A record of None means deleted.
        on_subscription: Called with each subscription change that the watch sees. A record of None means deleted.
        on_stored: Called like `on_topic`, and also given the revision at which the record was created.
        on_policy: Called with a topic's shards and retention rules when the topic changes, and with None when a
            namespace or cluster policy changes.
        on_shared_policy: Called when the policy of a namespace or of the cluster changes.
        on_gap: Called when changes may have been missed.
        ask_owner: Asks the owner of a sealed shard for a subscription's progress in that shard.
        last_known: The records of topics and schemas, for use while the store is unavailable.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        ids: IdBlocks,
        now_us: Callable[[], int],
        *,
        ask_owner: AskOwner | None = None,
        has_session: Callable[[], bool] = lambda: True,
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._now_us = now_us
        copied = keyspace.topics_prefix(), keyspace.root + "schemas/", keyspace.subject_versions_prefix()
        self.last_known = LastKnownRecords(store, copied)
        self._cache = TopicCache(store, keyspace, self.last_known, has_session)
        self.producers = ProducerNames(store, keyspace, self._cache)
        self.exclusivity = ExclusivityRecords(store, keyspace, self._cache, now_us)
        self.drained = DrainedRecords(store, keyspace)
        self.policies = PolicyRecords(store, keyspace)
        self.declared = DeclaredNames(store, keyspace)
        self.geo = GeoRecords(store, keyspace)
        self.subscriptions = SubscriptionRecords(store, keyspace, ids, self._cache, now_us, self.geo, self.policies)
        self.limits = LimitRecords(store, keyspace)
        self.topic_limits = TopicLimits(store, keyspace, self.limits)
        self.ask_owner: AskOwner = ask_owner or _no_owner
        self.on_topic: list[Callable[[str, TopicRecord | None], None]] = []
        self.on_stored: list[Callable[[str, TopicRecord | None, int], None]] = []
        self.on_shared_policy: list[Callable[[], None]] = []
        self.on_gap: list[Callable[[], None]] = []
        self._seen_revision = 0
        """The revision of the last topic change that the watch has reported."""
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
            Follower(store, keyspace.limits_prefix(), self.limits.listed, self.limits.changed),
            Follower(store, keyspace.geo_prefix(), self.geo.listed, self.geo.changed),
        )

    async def start(self, tasks: Supervisor | None = None) -> None:
        for follower in self._followers:
            await follower.start(tasks)
        await self.last_known.start(tasks)

    async def close(self) -> None:
        for follower in self._followers:
            await follower.close()
        await self.last_known.close()

    # --- reading and creating ---

    async def get(self, topic: str) -> TopicRecord:
        """Returns the topic's record, including all changes that the watch has reported.

        Raises RpcError(TOPIC_NOT_FOUND).
        """
        return usable(topic, await self._cache.get(topic)).record

    async def read(self, topic: str) -> StoredTopic:
        """Reads the topic's record and its revision from the store, for a compare-and-set.

        Raises RpcError(TOPIC_NOT_FOUND).
        """
        return await self._cache.read_usable(topic)

    async def read_current(self, topic: str) -> TopicRecord:
        """Like `get`, but the result is never stale. Raises RpcError(UNAVAILABLE) if the record has just changed."""
        stored = await self._cache.read_usable(topic)
        if not await self._cache.is_current(stored):
            raise unavailable(f"the topic is being changed: try again (topic=`{topic}`)")
        return stored.record

    async def find(self, topic: str) -> StoredTopic | None:
        """Reads the record from the store, even if the topic is being deleted. Returns None if there is no record."""
        return await self._cache.read(topic)

    def written(self, stored: StoredTopic) -> None:
        """Passes this broker's own change on to the cache and the listeners, without waiting for the watch."""
        topic = stored.record.topic
        self._cache.changed(topic, stored.record, stored.mod_revision)
        for callback in self.on_topic:
            callback(topic, stored.record)

    async def keeping(self, topic: str) -> RetentionRules:
        """Returns the retention rules of the topic's shards, at least as recent as the metadata watches have reported.

        Raises the same errors as `get`.
        """
        return rules_of(await self.get(topic), self.policies.known)

    def known_retention(self, topic: str) -> RetentionRules | None:
        """Like `keeping`, but does not query the metadata store. Returns None if the topic's record is not cached."""
        stored = self._cache.known(topic)
        return None if stored is None else rules_of(stored.record, self.policies.known)

    def known_layout(self, topic: str) -> TopicRecord | None:
        """Returns the topic's record if it is cached, without querying the metadata store."""
        stored = self._cache.known(topic)
        return None if stored is None else stored.record

    def is_known(self, topic: str) -> bool:
        """Returns whether this broker has a record of the topic in memory. If not, the topic may still exist."""
        return self._cache.known(topic) is not None or self.last_known.recall(self._keyspace.topic(topic)) is not None

    async def exists(self, topic: str) -> bool:
        """Returns whether the topic has a record, as far as the watch has reported. Raises MetadataUnavailable.

        Unlike `get`, it does not ask the store about a missing topic unless there are too many topics to remember.
        """
        try:
            return self.is_known(topic) or await self.last_known.get(self._keyspace.topic(topic)) is not None
        except MetadataUnavailable:
            return await self._cache.get(topic) is not None

    async def layout_with(self, topic: str, shard_id: int) -> TopicRecord:
        """Like `get`, but rereads the record if it lacks this shard, because a recent reshard may have created the
        shard, or the cached record may belong to a deleted topic with the same name.
        """
        stored = await self._cache.get(topic)
        if stored is not None and shard_of(stored.record, shard_id) is None:
            stored = await self._cache.read(topic)
        return usable(topic, stored).record

    async def layout_since(self, topic: str, layout_epoch: int) -> TopicRecord:
        """Like `get`, but rereads the record if it is older than the given layout epoch."""
        record = await self.get(topic)
        return record if record.layout_epoch >= layout_epoch else (await self._cache.read_usable(topic)).record

    async def is_restoring(self, topic: str, shard_id: int) -> bool:
        """Returns whether a topic with this shard is being restored. True is never based on a stale read."""
        stored = await self._cache.read(topic)
        if stored is None or not stored.record.restoring or layout.shard_of(stored.record, shard_id) is None:
            return False
        return await self._cache.is_current(stored)

    async def undo_period_s(self) -> int:
        """Returns for how long a deleted topic may still be restored."""
        return (await ClusterRecords(self._store, self._keyspace).undo()).period_s

    async def is_gone(self, topic: str) -> bool:
        """Returns whether the topic is missing, being deleted or being restored.

        True is never based on a stale read.
        """
        stored = await self._cache.read(topic)
        if stored is None:
            return await self._cache.is_absent(topic)
        return bool(stored.record.deleting or stored.record.restoring) and await self._cache.is_current(stored)

    async def is_current(self, record: TopicRecord) -> bool:
        """Returns whether the topic still has this layout. The result is never stale. Raises the errors of `get`."""
        stored = await self._cache.read_usable(record.topic)
        return stored.record.layout_epoch == record.layout_epoch and await self._cache.is_current(stored)

    async def get_or_create(
        self,
        topic: str,
        role: Role | None = None,
        *,
        may_change: Callable[[], bool] = lambda: True,
        caller: Caller | None = None,
    ) -> TopicRecord:
        """Returns the topic's record, creating the topic with one shard if it does not exist.

        `role` says that the topic is needed as a dead letter topic or a schedule topic (see `companion_topics.py`). An
        existing topic without that role is rejected, except that an ordinary topic is converted to a dead letter topic
        if `may_change` returns true. The conversion changes the topic's retention, so it needs permission to change the
        topic.

        Raises RpcError.
        """
        if role is not None and (problem := companion_topics.invalid(topic, role)):
            raise invalid_argument(problem)
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.get(topic)
            if stored is None:
                stored = await self._create_by_use(topic, role, caller)
            if stored is not None and stored.record.restoring and not stored.record.deleting:
                return usable(topic, stored).record  # This raises the error for the kind of restore.
            if stored is not None and stored.record.deleting:
                raise unavailable(
                    f"the topic is being deleted: try again later (topic=`{topic}`)", retry_after_ms=RETRY_AFTER_MS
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

    async def check_read(self, topic: str, kafka_namespace: str) -> None:
        """Raises RpcError(REFUSED) if a client that creates the topic in order to read it would hide a view."""
        if topic == f"{kafka_namespace}/{OFFSETS_VIEW}" and await self._cache.get(topic) is None:
            raise operation_refused(
                f"{OFFSETS_VIEW} is a view for Kafka's lag monitors, which a topic of this name would hide: read it "
                f"with a Kafka client, or see `magnetar subscriptions list TOPIC` (topic=`{topic}`)"
            )

    async def _use_for_dead_letters(self, topic: str, role: Role) -> None:
        """Converts the topic to a dead letter topic, unless it has another role by now."""
        stored = await update_topic(
            self._store, self._keyspace, topic, lambda one: companion_topics.with_dead_letters(one, role) or one
        )
        self._cache.changed(topic, stored.record, stored.mod_revision)

    async def _create_by_use(self, topic: str, role: Role | None, caller: Caller | None) -> StoredTopic | None:
        """Creates a topic on first use.

        Returns None if another broker created the topic first, or if the source of a schedule topic changed.
        """
        if role is None:
            return await self._try_create(topic, 1, by_use=True, caller=caller)
        if role.purpose is not TopicPurpose.SCHEDULE:
            return await self._try_create(topic, 1, by_use=True, role=role, caller=caller)
        source = await self._cache.read_usable(role.source)
        # Require that the source topic is unchanged, and therefore not being deleted. Otherwise the new schedule topic
        # could outlive the deletion of its source.
        still = self._cache.is_unchanged(source)
        return await self._try_create(
            topic, companion_topics.schedule_shards(source.record), role=role, compares=[still]
        )

    async def get_or_create_internal(self, topic: str, shards: int) -> TopicRecord:
        """Returns or creates an internal topic (see `internal_topics.py`). Raises RpcError."""
        for _ in range(CAS_ATTEMPTS):
            stored = await self._cache.get(topic)
            if stored is None:
                stored = await self._try_create(topic, shards)
            if stored is not None:
                return stored.record
        raise too_many_changes("topic", topic)

    async def create(
        self, topic: str, shards: int, partitions: Partitions | None = None, *, caller: Caller | None = None
    ) -> TopicRecord:
        """Creates a topic with the given number of equal shards. With `partitions`, each shard is a Kafka partition.

        Raises RpcError with ALREADY_EXISTS, INVALID_ARGUMENT or REFUSED. Topic limits apply if `caller` is given.
        """
        await self.check_creatable(topic, shards)
        if partitions is not None and not await feature_blocker(self._store, self._keyspace, SAFE_DEFAULTS):
            partitions = replace(partitions, has_kafka_placement=True)
        created = await self._try_create(topic, shards, partitions=partitions, caller=caller)
        if created is None:
            raise already_exists("topic", topic)
        return created.record

    async def check_creatable(self, topic: str, shards: int, *, caller: Caller | None = None) -> None:
        """Raises the errors that `create` would raise, without creating the topic."""
        if not 1 <= shards <= SHARDS_MAX:
            raise invalid_argument(f"a new topic must have 1 to {SHARDS_MAX} shards (shards=`{shards}`)")
        if await self._cache.read(topic) is not None:
            raise already_exists("topic", topic)
        async with self.topic_limits.admit(topic, caller):
            pass

    async def with_partitions(self, topic: str, clients: str = "Kafka") -> TopicRecord:
        """Returns the topic's record for a Kafka or Pulsar client, first giving the topic partitions if it has none.

        The change is permanent, and durable on return.

        Raises:
            RpcError: TOPIC_NOT_FOUND, or REFUSED with the reason and the next step.
            MetadataUnavailable: The metadata store did not respond.
        """
        record = await self.get(topic)
        if record.purpose is TopicPurpose.SCHEDULE:
            raise topic_not_found(topic)  # A schedule topic is hidden, because its messages are not published yet.
        if record.partitions:
            return record
        try:
            stored = await self.change(topic, lambda one: used_by_kafka(one, clients))
        except CannotPartition as error:
            raise operation_refused(f"{error} topic=`{topic}`") from None
        self.written(stored)
        return stored.record

    async def create_like(self, template: TopicRecord, compares: Sequence[Compare]) -> StoredTopic | None:
        """Creates a topic with the slot ranges and settings of a template, as the copy of a topic of the peer.

        Returns None if the topic exists or a comparison fails. Raises MetadataUnavailable.
        """
        shard_ids = [await self._ids.next_id(COUNTER_SHARD) for _ in template.shards]
        record, shard_records = layout.new_topic_like(companion_topics.as_replies(template), shard_ids, self._now_us())
        return await self._store_new(record, shard_records, compares, [], is_linked=True)

    async def _try_create(
        self,
        topic: str,
        shards: int,
        *,
        by_use: bool = False,
        role: Role | None = None,
        partitions: Partitions | None = None,
        compares: Sequence[Compare] = (),
        caller: Caller | None = None,
    ) -> StoredTopic | None:
        """Creates the topic and its shards. Returns None if another broker created the topic first."""
        if caller is not None and (problem := companion_topics.reserved(topic, caller.principal)):
            raise operation_refused(problem)
        namespace = namespace_of(topic)
        for _ in range(CAS_ATTEMPTS):
            async with self.topic_limits.admit(topic, caller) as admission:
                shard_ids = [await self._ids.next_id(COUNTER_SHARD) for _ in range(shards)]
                record, shard_records = layout.new_topic(topic, shard_ids, self._now_us(), by_use=by_use)
                record = _configured(companion_topics.as_replies(record), role, partitions, admission)
                # The namespace's record is compared, so that no topic misses the start of its replication.
                geo = self.geo.namespaces.get(namespace)
                conditions = [*compares, *admission.compares, self.geo.is_unchanged(namespace, geo)]
                if is_linked := await self._wants_link(record):
                    geo_topics.check_compaction(record, self.geo.namespaces[namespace].record)
                created = await self._store_new(record, shard_records, conditions, admission.operations, is_linked)
            if created is not None or await self._cache.read(topic) is not None:
                return created
            # Under a topic limit, the transaction also fails if another broker has created a different topic.
            if await self.geo.read(namespace) == geo and not admission.compares:
                return None
        raise too_many_changes("topic", topic)

    async def _wants_link(self, record: TopicRecord) -> bool:
        """Returns whether the topic should be replicated, according to the known namespaces and policies."""
        if self.geo.of_topic(record.topic) is None:
            return False
        source = await self._cache.read(record.source) if record.purpose is TopicPurpose.SCHEDULE else None
        return geo_topics.wants_link(record, self.policies.known, None if source is None else source.record)

    async def with_new_link(self, record: TopicRecord) -> tuple[TopicRecord, Operation]:
        """Returns the record with a new link, and the operation that creates the link's subscription.

        The subscription replaces that of an earlier link, so the link starts at the earliest message.
        """
        number = await self._ids.next_id(COUNTER_SUBSCRIPTION)
        # EARLIEST would skip the messages whose deletion was requested, but which a subscription still needs.
        link = SubscriptionRecord(record.topic, LINK, number, SubscriptionType.STREAM, AtOffset(0), self._now_us())
        if record.layout_epoch > FIRST_EPOCH:
            link = replace(link, layout_epoch=record.layout_epoch)
        state = record.geo.state if record.geo.state is LinkState.PAIRED else LinkState.WAITING
        put = Put(self._keyspace.subscription(record.topic, LINK), encode_subscription(link))
        return replace(record, geo=replace(record.geo, state=state, link_id=number)), put

    async def _store_new(
        self,
        record: TopicRecord,
        shard_records: Sequence[ShardRecord],
        conditions: Sequence[Compare],
        further: Sequence[Operation],
        is_linked: bool,
    ) -> StoredTopic | None:
        """Stores a new topic and its shards in one transaction. Returns None if a comparison fails."""
        topic, key = record.topic, self._keyspace.topic(record.topic)
        compares, operations = [absent(key), *conditions], list(further)
        if is_linked:
            record, link = await self.with_new_link(record)
            operations.append(link)
        operations.insert(0, Put(key, encode_topic(record)))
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
            # Shard IDs are never reused, so a record with these IDs was written by this call. If the record is absent,
            # the outcome is still unknown, because the transaction may be applied later.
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
        """Records that a user has chosen the shard count of an automatically created topic. Durable on return.

        Raises:
            RpcError: ALREADY_EXISTS if the shard count had already been chosen, or TOPIC_NOT_FOUND.
            MetadataUnavailable: The metadata store did not respond.
        """

        def choose(record: TopicRecord) -> TopicRecord:
            if not record.by_use:
                raise already_exists("topic", topic)
            return replace(record, by_use=False)

        return (await self.change(topic, choose)).record

    async def admit_pulsar(self, record: TopicRecord, *, marks: bool) -> None:
        """Raises RpcError if the topic is geo-replicated. With `marks`, it cannot be replicated afterwards.

        The mark and the link are in the same record, so a topic cannot be paired and marked concurrently.
        """
        if record.used_by_pulsar:
            return
        if marks:
            self.written(await self.change(record.topic, geo_topics.marked_for_pulsar))
        elif record.geo.is_linked:
            geo_topics.marked_for_pulsar(await self.read_current(record.topic))

    async def mark_diverged(self, topic: str) -> None:
        """Stops the replication of a topic that may lose messages or reuse offsets. Raises the errors of `change`."""
        self.written(await self.change(topic, lambda one: replace(one, geo=replace(one.geo, is_diverged=True))))

    async def change_policy(self, topic: str, change: Callable[[Policy], Policy]) -> None:
        """Updates the topic's policy, with the same guarantees and errors as the `change` method."""
        await self.change(topic, lambda record: replace(record, policy=change(record.policy)))

    def check_change(self, before: TopicRecord, after: TopicRecord) -> None:
        """Raises RpcError if the topic's replication does not allow the change."""
        geo_topics.check_change(before, after, self.geo.of_topic(before.topic), self.policies.known)

    async def change(self, topic: str, change: RecordChange[TopicRecord]) -> StoredTopic:
        """Updates the topic's record by applying `change` to it. The update is durable on return.

        Raises RpcError(TOPIC_NOT_FOUND), MetadataUnavailable, or any exception raised by `change`.
        """

        async def checked(before: TopicRecord) -> TopicRecord:
            after: TopicRecord = await result_of(change(before))
            if after != before:
                self.check_change(before, after)
            return after

        return await update_topic(self._store, self._keyspace, topic, checked)

    async def page(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        """Returns up to `limit` topic names that follow `after`, and whether there may be more.

        `prefix` has the form `tenant/namespace`. Internal topics are omitted.
        """
        key_prefix = self._keyspace.topics_prefix(*_namespace(prefix))
        names: list[str] = []
        last = self._keyspace.topic(topic_name(after)) if after else ""
        while True:
            page = await self._store.range(key_prefix, after=last, limit=min(limit + 1, PAGE_KEYS))
            for item in page.items:
                name = self._keyspace.parse_topic(item.key)
                if not decode_topic(item.value).is_hidden and not is_internal(name):
                    names.append(name)
            # After a full read, do not read as much again only to learn whether the remaining topics are hidden.
            if len(names) > limit or len(names) == limit == PAGE_KEYS or not page.more:
                return names[:limit], len(names) > limit or page.more
            last = page.items[-1].key

    async def all(self) -> AsyncIterator[TopicRecord]:
        """Returns the records of all topics, including the topics that are being deleted."""
        async for item in listing.items(self._store, self._keyspace.topics_prefix()):
            yield decode_topic(item.value)

    async def beginning_with(self, start: str, *, last_known: bool = False) -> AsyncIterator[tuple[TopicRecord, int]]:
        """Yields the record and creation revision of each topic whose full name begins with `start`.

        `start` must include the tenant and namespace. The listing is at least as recent as the last reported change.
        With `last_known`, it comes from memory instead and may be stale.
        """
        tenant, namespace, name = start.split("/", 2)
        prefix = self._keyspace.topics_prefix(tenant, namespace) + name
        store, at_least = (self.last_known, 0) if last_known else (self._store, self._seen_revision)
        async for item in listing.items(store, prefix, at_least=at_least):
            yield decode_topic(item.value), item.create_revision

    # --- deleting: mark the topic, delete its shards, then delete the rest ---

    async def check_deletable(self, record: TopicRecord) -> None:
        """Raises RpcError if the topic cannot be deleted because it is replicated."""
        geo_topics.check_deletable(record, is_wanted=await self._wants_link(record))

    async def mark_deleting(self, topic: str) -> TopicRecord:
        """Marks the topic as being deleted, after which no part of it is served.

        Returns the topic's record, even if the topic was already marked. Raises RpcError(TOPIC_NOT_FOUND) and the
        errors of `check_deletable`.
        """

        async def mark(record: TopicRecord) -> TopicRecord:
            if record.deleting:
                return record
            await self.check_deletable(record)
            return layout.deleting(record)

        stored = await update_topic(self._store, self._keyspace, topic, mark, only_usable=False)
        self._cache.changed(topic, stored.record, stored.mod_revision)
        return stored.record

    async def mark_schedule(self, topic: str) -> TopicRecord | None:
        """Like `mark_deleting`, but marks the schedule topic of a topic that is already marked.

        Returns None if there is no schedule topic, or if the deletion has finished. After a finished deletion, the name
        may belong to a new topic with its own schedule topic.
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
        """Returns the topic's record if it is marked as being deleted, and otherwise None."""
        stored = await self._cache.read(topic)
        return stored.record if stored is not None and stored.record.deleting else None

    async def finish_deleting(self, topic: str) -> None:
        """Deletes the subscriptions, the producer names and the record of a marked topic.

        Deleted shards are first removed from the record in groups, because a topic may have more shards than one
        transaction can compare.

        Raises:
            RpcError: The topic still has shards or a schedule topic. The earlier steps of the deletion can miss them
                after a stale read. The topic's record must stay until the shards and the schedule topic are gone.
                Otherwise a new topic with the same name would receive the old scheduled messages.
        """
        refused = 0
        while refused < CAS_ATTEMPTS:
            stored = await self._cache.read(topic)
            if stored is None or not stored.record.deleting:
                return  # The topic is already deleted. An unmarked record belongs to a new topic with the same name.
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
                        f"the topic's scheduled messages are still being deleted: try again (topic=`{topic}`)",
                        retry_after_ms=RETRY_AFTER_MS,
                    )
                revision = 0 if schedule is None else schedule.mod_revision
                compares.append(unchanged(self._keyspace.topic(schedule_of(topic)), revision))
                # The transaction may have taken effect, so the record is read again.
                with suppress(MetadataUnavailable):
                    if (await self._store.txn(compares, self._last_deletions(stored.record))).succeeded:
                        self._cache.forget(topic)
                        return
            refused += 1
            remaining = [key for key in shards if await self._store.get(key) is not None]
            if remaining:
                raise unavailable(
                    f"shards are still being deleted: try again (topic=`{topic}` shards=`{len(remaining)}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        raise too_many_changes("topic", topic)

    def _last_deletions(self, record: TopicRecord) -> list[Operation]:
        topic, key = record.topic, self._keyspace.topic(record.topic)
        common = [*self.topic_limits.deletions(record), DeletePrefix(self._keyspace.subscriptions_prefix(topic))]
        if is_replaced(record):  # Its named producers continue in the restored topic.
            return [*common, Put(key, encode_topic(reserved_name(topic, record.restoring, self._now_us())))]
        return [*common, DeletePrefix(self._keyspace.producers_prefix(topic)), Delete(key)]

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
            self._shared_policy_changed()

    def _policies_changed(self, changes: Sequence[Change]) -> None:
        self.policies.changed(changes)
        self._shared_policy_changed()

    def _shared_policy_changed(self) -> None:
        self.on_policy(None, None)
        for callback in self.on_shared_policy:
            callback()

    def _subscriptions_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            topic, name = self._keyspace.parse_subscription(change.key)
            record = None if change.current is None else decode_subscription(change.current.value)
            for callback in self.on_subscription:
                callback(topic, name, record)


def _configured(
    record: TopicRecord, role: Role | None, partitions: Partitions | None, admission: Admission
) -> TopicRecord:
    """Returns the record of a new topic with the settings that its creator has asked for."""
    if role is not None:
        record = companion_topics.with_role(record, role)
    if partitions is not None:
        record = with_partitions(record, partitions)
    if is_internal(record.topic):
        record = as_internal(record)
    return replace(record, created_by=admission.created_by)


async def _no_owner(topic: str, shard_id: int, _subscription: str, _consumer: str) -> AncestorState:
    raise unavailable(f"this broker cannot query the owner of the parent shard (topic=`{topic}` shard=`{shard_id}`)")


def _namespace(prefix: str) -> list[str]:
    """Splits `tenant` or `tenant/namespace` into its parts. Returns an empty list for an empty prefix."""
    parts = [part for part in prefix.removesuffix("/").split("/") if prefix]
    if len(parts) > 2:
        raise invalid_argument(f"a prefix must be tenant or tenant/namespace (prefix=`{prefix[:300]}`)")
    try:
        return [check_name(kind, part) for kind, part in zip(("tenant", "namespace"), parts, strict=False)]
    except ValueError as error:
        raise invalid_argument(str(error)) from None
