"""Carries out the changes of subscription records that `subscription_plan.py` decides, at the primary and the standby.

Any broker may do this at any time, because each change is a compare-and-set. All functions raise RpcError or
MetadataError.
"""

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar, cast

from google.protobuf.message import Message

from magnetar.broker.geo import subscription_plan as plan
from magnetar.broker.geo.shard_calls import ShardCalls
from magnetar.broker.geo.subscription_plan import Definition, Definitions, Primary
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, geo_conflict, too_many_changes
from magnetar.catalog.geo_topics import topic_origin, why_stopped
from magnetar.catalog.replicated_subscriptions import RecordChanges
from magnetar.catalog.shadow_records import TopicState, new_replication_id
from magnetar.catalog.subscription_records import requested_filter
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.controls import controls_from_message, controls_to_message
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import FORMER_FILTERS_MAX, Exchange, SubscriptionType, TopicRecord
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.geo.outbound import Outbound
from magnetar.shard.geo.peer import PeerConnections
from magnetar.v1 import geo_pb2 as pb
from magnetar.v1 import metadata_pb2
from magnetar.v1.geo_admin_pb2 import ActOnShardRequest
from magnetar.wire.filters import filter_to_messages
from magnetar.wire.names import GROUP_PREFIX, LINK

STEPS_MAX = 1_000
"""The maximum number of transactions and calls with which a topic's records are brought up to date in one attempt."""

ResponseT = TypeVar("ResponseT", bound=Message)


class SubscriptionExchange:
    """Changes the records of any topic.

    Args:
        outbound: Returns what is known about the availability of a namespace's peer.
        before_send: Is awaited with the namespace before each call to the peer.
        features: The features that this cluster's level allows.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        shards: ShardCalls,
        connections: PeerConnections,
        outbound: Callable[[str], Outbound],
        before_send: Callable[[str], Awaitable[None]],
        features: Container[str],
    ) -> None:
        self._topics = topics
        self._records = topics.subscriptions.shadows
        self._shards = shards
        self._connections = connections
        self.outbound = outbound
        self._before_send = before_send
        self._features = features

    def _storable(self, theirs: Sequence[Definition]) -> Sequence[Definition]:
        """Leaves out the limits that this cluster cannot store yet. The primary then reports that it lacks them."""
        if SAFE_DEFAULTS in self._features:
            return theirs
        return [one._replace(controls=replace(one.controls, fair=False, per_key=0)) for one in theirs]

    async def call_peer(
        self,
        topic: TopicRecord,
        namespace: GeoNamespace,
        method: str,
        request: pb.SyncSubscriptionsRequest | pb.ReportAcksRequest,
        response: type[ResponseT],
    ) -> ResponseT:
        """Fills in the fields that name both ends of the call, and makes the call."""
        check_paired(topic)
        outbound = self.outbound(namespace.namespace)
        if outbound.problem:
            raise unavailable(outbound.problem, retry_after_ms=RETRY_AFTER_MS)
        await self._before_send(namespace.namespace)
        connection, sender = await self._connections.to(namespace)
        request.topic = topic.topic
        request.sender.CopyFrom(sender)
        request.origin, request.target_origin = topic_origin(sender.instance, topic), topic.geo.peer_origin
        try:
            return await connection.call(method, request, response)
        except RpcError:
            outbound.check_peer()
            raise

    async def check_ends(self, topic: TopicRecord, request: pb.SyncSubscriptionsRequest | pb.ReportAcksRequest) -> None:
        """Refuses a request from the peer unless it was made for the present pairing of the topic."""
        check_paired(topic)
        own = topic_origin(await self._topics.geo.instance(), topic)
        if (request.origin, request.target_origin) != (topic.geo.peer_origin, own):
            raise unavailable(
                f"the topic was created again in one of the clusters: try again (topic=`{topic.topic}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )

    # --- the primary ---

    async def change_own(
        self, state: TopicState, passed: Container[tuple[int, int]], outputs: Mapping[int, Sequence[str]]
    ) -> bool:
        """Tries to store the primary's next changes that need no exchange. Returns False if there are none."""
        primary = _primary(state)
        changes = [*primary.own_changes(passed)] or [*primary.output_changes(outputs)]
        if not changes and (unmarked := primary.unmarked()):
            layout, found = await self._shards.each(state.topic.record, ActOnShardRequest(examine=True))
            marks = tuple(sorted((shard.shard_id, found[shard.shard_id].end_offset) for shard in layout.shards))
            changes = [one.changed(replace(one.geo, marks=marks)) for one in unmarked]
        if changes:
            await self._records.store(state, changes)
        return bool(changes)

    async def send(self, state: TopicState, *, always: bool) -> bool:
        """Makes an exchange with the standby if one is needed. Returns whether the records have to be read again."""
        primary = _primary(state)._replace(now_us=self._records.now_us())
        # The shards of a quiet topic may never stay open until the periodic check of a conflict.
        conflicts = {name for name, one in state.listing.replicated.items() if one.geo.state is plan.CONFLICT}
        if not (always or conflicts or primary.needs_exchange):
            return False
        sent = plan.definitions(state.listing)
        request = pb.SyncSubscriptionsRequest(
            listed_after=state.listing.listed_after,
            listed_before=await self._records.revision(),
            subscriptions=[_to_message(one) for one in sent.subscriptions if not one.where],
            filtered=[_to_message(one) for one in sent.subscriptions if one.where],
            removed=sent.removed,
        )
        response = await self._call(state, request)
        if not response.is_complete:
            raise unavailable(
                f"the peer has not applied the topic's subscriptions yet: try again (topic=`{request.topic}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        theirs = {one.name: one for one in self._storable(_from_messages(response))}
        if not conflicts.isdisjoint(theirs):
            # This opens the shards that became idle with acknowledgements that they could not report.
            await self._shards.each(state.topic.record, ActOnShardRequest(examine=True))
        changes = [*primary.exchanged(theirs, set(response.conflicts))]
        if changes:
            await self._records.store(state, changes)
        return bool(changes)

    async def _call(self, state: TopicState, request: pb.SyncSubscriptionsRequest) -> pb.SyncSubscriptionsResponse:
        assert state.namespace is not None
        topic, namespace = state.topic.record, state.namespace.record
        return await self.call_peer(topic, namespace, "SyncSubscriptions", request, pb.SyncSubscriptionsResponse)

    # --- the standby ---

    async def ask_for_exchange(self, state: TopicState) -> None:
        await self._call(state, pb.SyncSubscriptionsRequest())

    async def receive(self, topic: str, request: pb.SyncSubscriptionsRequest) -> pb.SyncSubscriptionsResponse:
        """Applies the primary's subscriptions. When the response is complete, every shard has the new cursors."""
        sent = Definitions(self._storable(_from_messages(request)), set(request.removed))
        exchange, is_examined = Exchange(request.sender.term, request.listed_before), False
        for _ in range(STEPS_MAX):
            state = await self._records.state(topic)
            await self.check_ends(state.topic.record, request)
            link, role = state.listing.link, None if state.selection is None else state.namespace
            if link is None or role is None or role.record.is_primary or role.record.term != exchange.term:
                break
            if plan.is_outdated(link.exchange, exchange.term, request.listed_after, request.listed_before):
                break
            changes = [*plan.standby_changes(state.listing, state.topic.record, sent)]
            if link.exchange != exchange and (changes or sent.removed or link.exchange.term != exchange.term):
                changes.insert(0, {LINK: replace(link, exchange=exchange)})
            if not changes and not is_examined:
                changes = await self._protected(state, sent)
                is_examined = not changes
            if not changes:
                own = plan.definitions(state.listing).subscriptions
                return pb.SyncSubscriptionsResponse(
                    is_complete=True,
                    subscriptions=[_to_message(one) for one in own if not one.where],
                    filtered=[_to_message(one) for one in own if one.where],
                    conflicts=plan.conflicts(state.listing, state.topic.record, sent),
                )
            await self._records.store(state, changes)
        else:
            raise too_many_changes("topic", topic)
        return pb.SyncSubscriptionsResponse()

    async def _protected(self, state: TopicState, sent: Definitions) -> list[RecordChanges]:
        """Creates the cursors of new copies, and returns the changes for the copies that lack no message."""
        own = state.listing.replicated
        new = [own[one.name] for one in sent.subscriptions if one.is_new and one.name in own]
        if not new:
            return []
        layout, found = await self._shards.each(state.topic.record, ActOnShardRequest(adopt=True))
        offsets = {shard_id: (one.start_offset, one.end_offset) for shard_id, one in found.items()}
        if plan.has_deleted_messages(layout, offsets):
            return []
        return [one.changed(replace(one.geo, is_protected=True)) for one in new if not one.geo.is_protected]


def check_paired(topic: TopicRecord) -> None:
    """Raises RpcError unless the topic may exchange subscriptions and reports with the peer."""
    if problem := why_stopped(topic):
        raise geo_conflict(f"{problem} (topic=`{topic.topic}`)")
    if not topic.geo.peer_origin:
        raise unavailable(
            f"the topic's replication has not started yet: try again (topic=`{topic.topic}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )


def _primary(state: TopicState) -> Primary:
    assert state.selection is not None
    assert state.namespace is not None
    return Primary(state.listing, state.selection, state.namespace.record.term, new_replication_id)


def _to_message(one: Definition) -> pb.ReplicatedSubscription:
    message = pb.ReplicatedSubscription(
        name=one.name,
        replication_id=one.replication_id,
        type=cast("metadata_pb2.SubscriptionType", one.type.value),
        is_new=one.is_new,
        is_protected=one.is_protected,
        where=filter_to_messages(one.where),
        former_filters=[{"where": filter_to_messages(former)} for former in one.former_filters],
        controls=controls_to_message(one.controls),
    )
    if one.key_ordered is not None:
        message.key_ordered = one.key_ordered
    return message


def _from_messages(sent: pb.SyncSubscriptionsRequest | pb.SyncSubscriptionsResponse) -> list[Definition]:
    found = {}
    for message in [*sent.subscriptions, *sent.filtered]:
        if not message.name.startswith(GROUP_PREFIX) or "/" in message.name:
            checked_name("subscription", message.name)
        if not message.replication_id or message.type not in {kind.value for kind in SubscriptionType}:
            raise invalid_argument("the subscription is malformed: check that both clusters run a supported version")
        kind = SubscriptionType(message.type)
        key_ordered = message.key_ordered if message.HasField("key_ordered") else None
        where = requested_filter(message.where)
        former = tuple(requested_filter(one.where) for one in message.former_filters[-FORMER_FILTERS_MAX:])
        settings = key_ordered, where, former, controls_from_message(message.controls)
        found[message.name] = Definition(
            message.name, message.replication_id, kind, message.is_new, message.is_protected, *settings
        )
    return list(found.values())
