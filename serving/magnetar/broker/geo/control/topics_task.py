"""Reads the definitions of topics from the peer, and updates this cluster's topics (`topics.py`).

No request carries a definition. A cluster reads its own record, then asks the peer, and then changes its record with a
compare-and-set. A late or repeated call can therefore not bring back an older definition.
"""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from magnetar.broker.geo.control import topics
from magnetar.broker.geo.control.calls import LONG_CALL_S, call_peer, shown
from magnetar.broker.geo.control.contents import contents_of, may_have_scheduled
from magnetar.broker.geo.control.markers import MarkerExchange
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace, state_for, state_from_message
from magnetar.broker.geo.control.topics import Definition
from magnetar.broker.geo.terms import SharedState, state_of
from magnetar.broker.tier.restore import is_valid_layout
from magnetar.catalog.errors import RETRY_AFTER_MS, geo_conflict, too_many_changes
from magnetar.catalog.geo_records import StoredNamespace, namespace_of
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.partitions import missing_shards
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.model.codec import DamagedRecord, decode_policy, decode_topic, encode_policy, encode_topic
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import LinkState, Policy, Scaling, ShardState, TopicPurpose, TopicRecord
from magnetar.metadata.store import Delete, Operation, Put, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.geo.identity import has_plain_ids
from magnetar.v1 import geo_pb2 as pb
from magnetar.wire.names import LINK, SCHEDULE_SUFFIX, is_name, schedule_of

TOPICS_MAX = 50
"""The maximum number of topics in one call."""

Policies = Mapping[str, Policy]


def definition_to_message(definition: Definition) -> pb.TopicDefinition:
    shards = tuple(shard for shard in definition.record.shards if shard.state is ShardState.OPEN)
    record = replace(definition.record, shards=shards, cuts=(), scaling=Scaling(), created_by="")
    return pb.TopicDefinition(
        record=encode_topic(record),
        origin=definition.origin,
        is_included=definition.is_included,
        applied_policy=encode_policy(definition.applied),
        has_messages=definition.has_messages,
    )


def definition_from_message(message: pb.TopicDefinition, namespace: str) -> Definition:
    """Raises RpcError(GEO_CONFLICT) unless the message describes a valid topic of the namespace."""
    try:
        record, applied = decode_topic(message.record), decode_policy(message.applied_policy)
    except DamagedRecord as error:
        raise geo_conflict(f"a topic of the peer cannot be read: upgrade this cluster (cause=`{error}`)") from None
    names = [record.topic, record.source] if record.purpose is TopicPurpose.SCHEDULE else [record.topic]
    if not all(_is_in(name, namespace) for name in names) or not is_valid_layout(record):
        raise geo_conflict(f"the peer has described an invalid topic: check its version (topic=`{record.topic}`)")
    return Definition(record, message.origin, message.is_included, applied, message.has_messages)


def checked_topics(names: Sequence[str], namespace: str) -> list[str]:
    """Validates the topics in a request of the peer, whose permission was checked only for the namespace."""
    if len(names) > TOPICS_MAX or not all(_is_in(name, namespace) for name in names):
        raise invalid_argument(
            f"a call may name at most {TOPICS_MAX} topics of its namespace (namespace=`{namespace}`)"
        )
    return list(names)


def _is_in(topic: str, namespace: str) -> bool:
    return namespace_of(topic) == namespace and is_name(topic.rpartition("/")[2])


class TopicSync:
    """Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts, markers: MarkerExchange) -> None:
        self._parts = parts
        self._markers = markers
        self._topics = parts.topics

    async def names(self, namespace: str) -> list[str]:
        return [record.topic async for record, _ in self._topics.beginning_with(f"{namespace}/")]

    async def with_schedules(self, names: Collection[str]) -> list[str]:
        """Adds the schedule topics that these topics have in this cluster, because each has to follow its topic."""
        schedules = await bounded_map(self._topics.find, sorted({*map(schedule_of, names)}.difference(names)))
        return sorted({*names, *(found.record.topic for found in schedules if found is not None)})

    async def policies(self, namespace: str) -> Policies:
        return await self._topics.policies.over(f"{namespace}/")

    async def definition(self, record: TopicRecord, namespace: GeoNamespace | None, policies: Policies) -> Definition:
        source = await self._topics.find(record.source) if record.purpose is TopicPurpose.SCHEDULE else None
        is_included = topics.is_included(record, namespace, policies, None if source is None else source.record)
        origin = topic_origin(await self._topics.geo.instance(), record)
        is_held = bool(record.geo.held_before_us) and is_included and (namespace is None or namespace.is_primary)
        has_held = is_held and await may_have_scheduled(self._parts, record)
        return Definition(record, origin, is_included, policy_of(record, policies), has_held=has_held)

    # --- changing this cluster's topics ---

    async def attach(self, name: str, policies: Policies) -> StoredTopic | None:
        """Links or unlinks a topic as its policy demands. Returns the topic's record, or None if there is none."""
        for _ in range(CAS_ATTEMPTS):
            stored, found = self._topics.geo.namespaces[namespace_of(name)], await self._topics.find(name)
            if found is None or found.record.is_hidden:
                return found
            own = await self.definition(found.record, stored.record, policies)
            after = topics.attached(own, stored.record, self._parts.now_us())
            if (result := await self._store(stored, found, after)) is not None:
                return result
        raise too_many_changes("topic", name)

    async def pull(self, namespace: str, names: Sequence[str]) -> bool:
        """Creates, updates and pairs up to TOPICS_MAX topics. Returns whether this cluster lacked one of them."""
        was_missing = False
        for _ in range(CAS_ATTEMPTS):
            stored, policies = self._topics.geo.namespaces[namespace], await self.policies(namespace)
            own = dict(zip(names, await bounded_map(partial(self.attach, policies=policies), names), strict=True))
            request = pb.ListDefinitionsRequest(namespace=namespace, topics=names)
            state, theirs, _more = await self._ask(await self._parts.connections.peer_of(stored.record), request)
            if state != state_of(stored.record) or not state.is_enabled:
                raise unavailable(
                    f"the clusters do not agree on the namespace's roles yet: try again (namespace=`{namespace}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            was_missing |= any(own[name] is None and name in theirs for name in own)
            names = await self._apply_all(stored, own, theirs, policies)
            if not names:
                return was_missing
        raise too_many_changes("topic", names[0])

    async def _apply_all(
        self,
        stored: StoredNamespace,
        own: Mapping[str, StoredTopic | None],
        theirs: Mapping[str, Definition],
        policies: Policies,
    ) -> list[str]:
        """Returns the topics that have to be read and compared again. Schedule topics come after their sources."""

        async def one(name: str) -> str:
            return "" if await self._apply(stored, own[name], theirs.get(name), policies) else name

        sources = await bounded_map(one, [name for name in own if not name.endswith(SCHEDULE_SUFFIX)])
        schedules = await bounded_map(one, [name for name in own if name.endswith(SCHEDULE_SUFFIX)])
        return [name for name in (*sources, *schedules) if name]

    async def _apply(
        self, stored: StoredNamespace, own: StoredTopic | None, peer: Definition | None, policies: Policies
    ) -> bool:
        """Returns False if the topic has to be read and compared again."""
        is_new = peer and peer.record.has_kafka_placement and not (own and own.record.has_kafka_placement)
        if peer and is_new and await feature_blocker(self._parts.store, self._parts.keyspace, SAFE_DEFAULTS):
            peer = replace(peer, record=replace(peer.record, has_kafka_placement=False))
        if own is None:
            return peer is None or await self._create(stored, peer, policies)
        if own.record.is_hidden:
            return True  # The watch reports the end of the deletion or restore, and the topic is compared then.
        definition = await self.definition(own.record, stored.record, policies)
        result = await self._store(stored, own, topics.compared(definition, peer, stored.record, policies))
        if result is None:
            return False
        record = result.record
        if peer is not None and record.geo.state is LinkState.PAIRED and not record.geo.conflict:
            count = max(record.partitions, peer.record.partitions)
            if count > record.partitions or missing_shards(record, count):
                await self._parts.partitions.add(record, count, follows_peer=True)
        return True

    async def _create(self, stored: StoredNamespace, peer: Definition, policies: Policies) -> bool:
        template = topics.template_of(peer, stored.record, policies)
        if template is None:
            return True
        compares = [self._topics.geo.is_unchanged(stored.record.namespace, stored)]
        if template.purpose is TopicPurpose.SCHEDULE:
            source = await self._topics.find(template.source)
            if source is None or source.record.is_hidden or not source.record.geo.is_linked:
                return True  # The schedule topic is compared again whenever its source changes.
            compares.append(unchanged(self._parts.keyspace.topic(template.source), source.mod_revision))
        if await self._topics.create_like(template, compares) is None:
            await self._topics.geo.read(stored.record.namespace)
        return False

    async def _store(self, stored: StoredNamespace, before: StoredTopic, after: TopicRecord) -> StoredTopic | None:
        """Stores a topic's record together with its link's subscription. Returns None if the record has changed."""
        if after == before.record:
            return before
        after = topics.with_hold(before.record, after, stored.record, self._parts.now_us())
        keyspace, operations = self._parts.keyspace, list[Operation]()
        if after.geo.state in (LinkState.WAITING, LinkState.PAIRED) and not after.geo.is_linked:
            after, link = await self._topics.with_new_link(after)
            operations.append(link)
        elif before.record.geo.is_linked and not after.geo.is_linked:
            operations.append(Delete(keyspace.subscription(after.topic, LINK)))
        key = keyspace.topic(after.topic)
        compares = [unchanged(key, before.mod_revision), self._topics.geo.is_unchanged(stored.record.namespace, stored)]
        result = await self._parts.store.txn(compares, [Put(key, encode_topic(after)), *operations])
        if not result.succeeded:
            await self._topics.geo.read(stored.record.namespace)
            return None
        self._topics.written(written := StoredTopic(after, result.revision))
        return written

    # --- listing ---

    async def of_peer(self, namespace: str, peer: GeoPeer, *, with_contents: bool) -> AsyncIterator[Definition]:
        """Yields all topics that the peer has in a namespace."""
        after = ""
        for _ in range(listing.PAGES_MAX):
            request = pb.ListDefinitionsRequest(namespace=namespace, after=after, with_contents=with_contents)
            _, found, after = await self._ask(peer, request)
            for definition in found.values():
                yield definition
            if not after:
                return
        raise geo_conflict(f"the peer has too many topics: use several namespaces (namespace=`{namespace}`)")

    async def id_warnings(self, namespace: str, peer: GeoPeer) -> list[str]:
        """Returns a warning if both clusters can issue the same message id in some topics."""
        policies, own = await self.policies(namespace), set[str]()
        async for record, _ in self._topics.beginning_with(f"{namespace}/"):
            if has_plain_ids(record) and (await self.definition(record, None, policies)).is_included:
                own.add(record.topic)
        theirs = [one async for one in self.of_peer(namespace, peer, with_contents=False)] if own else []
        names = sorted(
            own.intersection(one.record.topic for one in theirs if one.is_included and has_plain_ids(one.record))
        )
        if not names:
            return []
        return [
            "a message id can name different messages in the two clusters: if applications store ids, run `magnetar "
            f"geo reseed` at the standby for {shown(names)}"
        ]

    async def one_of_peer(self, topic: str, peer: GeoPeer) -> tuple[SharedState, Definition | None]:
        request = pb.ListDefinitionsRequest(namespace=namespace_of(topic), topics=[topic])
        state, found, _ = await self._ask(peer, request)
        return state, found.get(topic)

    async def _ask(
        self, peer: GeoPeer, request: pb.ListDefinitionsRequest
    ) -> tuple[SharedState, dict[str, Definition], str]:
        response = await call_peer(self._parts, peer, request, pb.ListDefinitionsResponse, timeout_s=LONG_CALL_S)
        found = [definition_from_message(one, request.namespace) for one in response.topics]
        return state_from_message(response.state), {one.record.topic: one for one in found}, response.next_after

    @rpc("ListDefinitions", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def list_definitions(
        self, request: pb.ListDefinitionsRequest, _context: Context
    ) -> pb.ListDefinitionsResponse:
        namespace = required_namespace(request.namespace)
        peer = await self._parts.callers.identify(request.sender)
        await self._markers.verify(peer)
        stored, policies = await self._topics.geo.read(namespace), await self.policies(namespace)
        response = pb.ListDefinitionsResponse(state=state_for(stored, peer))
        names = checked_topics(request.topics, namespace)
        if not names:
            after = request.after and checked_topics([request.after], namespace)[0]
            names, more = await self._topics.page(namespace, after, TOPICS_MAX)
            response.next_after = names[-1] if more else ""
        enabled = stored.record if stored is not None and stored.record.is_enabled else None
        for found in await bounded_map(self._topics.find, names):
            if found is not None and not found.record.is_hidden:
                definition = await self.definition(found.record, enabled, policies)
                if request.with_contents and definition.is_included:
                    has_messages = (await contents_of(self._parts, found.record)).messages > 0
                    definition = replace(definition, has_messages=has_messages)
                response.topics.append(definition_to_message(definition))
        return await self._parts.callers.stamped(request.sender, response)
