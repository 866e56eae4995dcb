"""Reads and changes the records of replicated subscriptions, which `replicated_subscriptions.py` describes.

Every change compares the namespace's record, so a decision that was made for one role never takes effect in another.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from magnetar.catalog.errors import operation_refused
from magnetar.catalog.geo_records import GeoRecords, StoredNamespace, namespace_of
from magnetar.catalog.geo_roles import role_refusal
from magnetar.catalog.policy import policy_of, rules_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.catalog.replicated_subscriptions import (
    Listing,
    RecordChanges,
    Selection,
    holds_dead_letters,
    shadow_of,
    with_shadow,
)
from magnetar.catalog.topic_cache import StoredTopic, TopicCache
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import read_level
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_subscription, encode_subscription
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.keyspace import COUNTER_SUBSCRIPTION, Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.metadata.model.records import (
    Anchor,
    GeoSubscription,
    ReplicationState,
    StartPosition,
    SubscriptionRecord,
    TopicRecord,
)
from magnetar.metadata.store import Compare, Delete, MetadataStore, Operation, Put, unchanged
from magnetar.metadata.txns.subscriptions import Txn
from magnetar.node.rpc import RpcError
from magnetar.wire.names import LINK, is_hidden

CHANGES_PER_TXN = 20
"""The maximum number of subscriptions that one transaction changes. Each has two records."""


class TopicState(NamedTuple):
    """The records that decide how a topic's subscriptions are replicated. `selection` is None if none are."""

    topic: StoredTopic
    namespace: StoredNamespace | None
    listing: Listing
    selection: Selection | None


def new_replication_id() -> int:
    return secrets.randbits(63) + 1


class ShadowRecords:
    """The methods raise RpcError or MetadataUnavailable.

    Attributes:
        catch_up: Tries to apply a changed policy to a topic's subscriptions, and returns when that has ended.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        ids: IdBlocks,
        topics: TopicCache,
        geo: GeoRecords,
        policies: PolicyRecords,
        now_us: Callable[[], int],
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._topics = topics
        self._geo = geo
        self._policies = policies
        self.now_us = now_us
        self.catch_up: Callable[[str], Awaitable[None]] | None = None

    # --- all subscriptions of a topic ---

    async def revision(self) -> int:
        return (await compare_with_present(self._store, self._keyspace)).revision

    async def listing(self, topic: str) -> Listing:
        """Returns the topic's subscription records, with all changes that were made before this call."""
        revision, records, revisions = await self.revision(), {}, {}
        async for item in listing.items(self._store, self._keyspace.subscriptions_prefix(topic), at_least=revision):
            record = decode_subscription(item.value)
            records[record.name], revisions[record.name] = record, item.mod_revision
        return Listing(records, revisions, revision)

    async def state(self, topic: str) -> TopicState:
        found = await self.listing(topic)
        namespace, stored = await self._geo.read_current(namespace_of(topic)), await self._topics.read_usable(topic)
        if found.link is None or namespace is None or not namespace.record.is_enabled:
            return TopicState(stored, namespace, found, None)
        return TopicState(stored, namespace, found, await self._selection(stored, namespace.record))

    async def _selection(self, stored: StoredTopic, namespace: GeoNamespace) -> Selection:
        policy = policy_of(stored.record, await self._policies.over(stored.record.topic))
        return Selection(stored.record, policy.geo.geo_subscriptions, namespace.mode)

    async def store(self, state: TopicState, changes: Sequence[RecordChanges]) -> bool:
        """Stores the first CHANGES_PER_TXN changes. Returns False if a record in `state` has changed meanwhile."""
        topic = state.topic.record.topic
        merged = {name: record for change in changes[:CHANGES_PER_TXN] for name, record in change.items()}
        compares = [
            self._topics.is_unchanged(state.topic),
            self._geo.is_unchanged(namespace_of(topic), state.namespace),
        ]
        for name in dict.fromkeys([LINK, *merged]):
            compares.append(unchanged(self._keyspace.subscription(topic, name), state.listing.revisions.get(name, 0)))
        return (await self._store.txn(compares, await self._operations(state.topic, merged))).succeeded

    async def _operations(self, stored: StoredTopic, changes: RecordChanges) -> list[Operation]:
        operations: list[Operation] = []
        for name, record in changes.items():
            key = self._keyspace.subscription(stored.record.topic, name)
            operations.append(Delete(key) if record is None else Put(key, await self._encoded(stored, record)))
        return operations

    async def _encoded(self, stored: StoredTopic, record: SubscriptionRecord) -> bytes:
        if not record.subscription_id:
            number, epoch = await self._ids.next_id(COUNTER_SUBSCRIPTION), stored.record.layout_epoch
            record = replace(record, subscription_id=number, created_us=self.now_us(), layout_epoch=epoch)
        return encode_subscription(record)

    # --- the requests of clients ---

    async def creation(self, stored: StoredTopic, record: SubscriptionRecord) -> tuple[SubscriptionRecord, Txn]:
        """Returns a new subscription as it has to be stored, and what its transaction needs for that.

        Raises NOT_PRIMARY at the standby if the subscription would be replicated.
        """
        topic, name = record.topic, record.name
        plain: Txn = [], [Put(self._keyspace.subscription(topic, name), encode_subscription(record))]
        if self._geo.of_topic(topic) is None:
            return record, plain
        namespace = await self._geo.read(namespace_of(topic))
        link_key = self._keyspace.subscription(topic, LINK)
        link = await self._store.get(link_key)
        if link is None or namespace is None or not (await self._selection(stored, namespace.record)).wants(record):
            return record, plain
        role = namespace.record
        action = "create replicated subscriptions"
        if holds_dead_letters(stored.record, name):
            action = "accept dead letters in a replicated topic (a local subscription needs one with --geo off)"
        self._check_primary(role, record, action)
        if role.is_failover and decode_subscription(link.value).exchange.term < role.term and not is_hidden(name):
            # The former primary may have this subscription, with messages that it has not acknowledged.
            record = replace(record, start=await self._start_after_failover(stored.record, record.start))
        changes = with_shadow(record, GeoSubscription(new_replication_id(), ReplicationState.ADDING, term=role.term))
        compares = [self._geo.is_unchanged(role.namespace, namespace), unchanged(link_key, link.mod_revision)]
        return changes[name] or record, (compares, await self._operations(stored, changes))

    async def _start_after_failover(self, topic: TopicRecord, start: StartPosition) -> Anchor:
        """Finished messages are left out unless the subscription asks for history, or a retention was set for them."""
        if start is Anchor.LATEST and rules_of(topic, self._policies.known).has_default:
            is_known = await read_level(self._store, self._keyspace) >= FEATURE_LEVELS[SAFE_DEFAULTS]
            return Anchor.UNFINISHED if is_known else Anchor.EARLIEST
        return Anchor.UNFINISHED if start is Anchor.UNFINISHED else Anchor.EARLIEST

    async def deletion(self, record: SubscriptionRecord) -> Txn:
        """Returns what the transaction that deletes a subscription needs for that.

        Raises NOT_PRIMARY at the standby if the primary has the subscription.
        """
        topic = record.topic
        operations: list[Operation] = [Delete(self._keyspace.subscription(topic, record.name))]
        if record.geo is None:
            return [], operations
        namespace = await self._geo.read(namespace_of(topic))
        compares: list[Compare] = [self._geo.is_unchanged(namespace_of(topic), namespace)]
        role = namespace.record if namespace is not None and namespace.record.is_enabled else None
        shadow_key = self._keyspace.subscription(topic, shadow_of(record.name))
        shadow = await self._store.get(shadow_key)
        compares.append(unchanged(shadow_key, 0 if shadow is None else shadow.mod_revision))
        if role is None or shadow is None or not (role.is_primary or record.geo.state is ReplicationState.COPIED):
            return compares, [*operations, Delete(shadow_key)]
        self._check_primary(role, record, "delete replicated subscriptions")
        geo = GeoSubscription(record.geo.replication_id, ReplicationState.REMOVING, term=role.term)
        orphan = replace(decode_subscription(shadow.value), geo=geo)
        return compares, [*operations, Put(shadow_key, encode_subscription(orphan))]

    async def filter_change(self, record: SubscriptionRecord) -> tuple[SubscriptionRecord, list[Compare]]:
        """Returns the record to store for a replaced filter, and what its transaction must compare.

        A replicated subscription counts as not received until the standby has the new filter. After a failover, the
        former filter would skip the messages that only the new one matches. Raises NOT_PRIMARY at the standby.
        """
        if record.geo is None:
            return record, []
        namespace = await self._geo.read(namespace_of(record.topic))
        compares = [self._geo.is_unchanged(namespace_of(record.topic), namespace)]
        if namespace is None or not namespace.record.is_enabled:
            return record, compares
        self._check_primary(namespace.record, record, "change the filters of replicated subscriptions")
        if record.geo.state is not ReplicationState.REMOVING:
            record = replace(record, geo=replace(record.geo, state=ReplicationState.ADDING))
        return record, compares

    async def controls_change(self, record: SubscriptionRecord) -> list[Compare]:
        """Returns what the transaction that changes a pause or a limit must compare.

        Raises NOT_PRIMARY at the standby, where the next exchange would undo the change.
        """
        if record.geo is None:
            return []
        namespace = await self._geo.read(namespace_of(record.topic))
        if namespace is not None and namespace.record.is_enabled:
            self._check_primary(namespace.record, record, "pause, resume or limit replicated subscriptions")
        return [self._geo.is_unchanged(namespace_of(record.topic), namespace)]

    def _check_primary(self, role: GeoNamespace, record: SubscriptionRecord, action: str) -> None:
        if role.is_primary and is_hidden(record.name):
            return  # During a switch, Kafka groups still copy their last commits into their subscriptions.
        details = f"topic=`{record.topic}` subscription=`{record.name}`"
        if refused := role_refusal(role, self._geo.peers.get(role.peer), action, details):
            raise refused


def seek_refusal(record: SubscriptionRecord) -> RpcError:
    """Returns the error for a seek of a replicated subscription."""
    details = f"(topic=`{record.topic}` subscription=`{record.name}`)"
    if record.geo is not None and record.geo.state is ReplicationState.REMOVING:
        return operation_refused(
            "the subscription cannot seek until the peer has deleted its copy: check the link with `magnetar geo "
            f"status {namespace_of(record.topic)}`, then try again {details}"
        )
    return operation_refused(
        f"a replicated subscription cannot seek: at the primary, add '!{record.name}' to `magnetar topics policy "
        f"{record.topic} --geo-subscriptions`, seek, and remove it again; to drop messages, use `magnetar "
        f"subscriptions skip` {details}"
    )
