"""Describes this cluster's copy of a namespace, and forwards queries about the other copy to the peer.

The client compares the copies. Brokers keep nothing between queries, so a comparison survives their restarts. The peer
learns only about topics that are replicated to it.
"""

from functools import partial

from magnetar.broker.geo.control.calls import LONG_CALL_S, PeerFailed
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.namespaces import enabled
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace
from magnetar.broker.geo.control.subjects import Subject, conflicting_version
from magnetar.broker.geo.control.topics import Definition, inheritable
from magnetar.broker.geo.control.topics_task import TOPICS_MAX, checked_topics
from magnetar.broker.geo.inspection.shards import inspect_shard
from magnetar.broker.geo.subscription_plan import COPIED, NAME_TAKEN
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused, topic_name
from magnetar.catalog.geo_topics import why_stopped
from magnetar.catalog.layout import shard_of
from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.policy import FIELDS
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import Cleanup, TopicPurpose, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.placement.peers import GEO_ADMIN_SERVICE
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2, geo_pb2
from magnetar.v1 import geo_inspection_pb2 as pb
from magnetar.v1.geo_admin_pb2 import InspectGeoRequest, InspectGeoResponse, InspectShardRequest, InspectShardResponse

LISTED_MAX = 1_000


class Inspection:
    def __init__(self, parts: ControlParts, definitions: Definitions) -> None:
        self._parts = parts
        self._topics = parts.topics
        self._definitions = definitions

    @rpc("InspectGeo", needs=Rule.ADMIN, changes=Changes.NOTHING)
    async def _for_client(self, request: InspectGeoRequest, _context: Context) -> InspectGeoResponse:
        namespace = required_namespace(request.namespace)
        stored = await self._topics.geo.read_current(namespace)
        record = enabled(namespace, None if stored is None else stored.record)
        return InspectGeoResponse(facts=await self.ask(record, request.query, request.at_peer))

    async def ask(self, record: GeoNamespace, query: pb.CopyQuery, at_peer: bool) -> pb.CopyFacts:
        """Answers a query about either copy. Raises RpcError or MetadataError."""
        return await (self._at_peer if at_peer else self._here)(record, query)

    @rpc("InspectCopy", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def _for_peer(self, request: geo_pb2.InspectCopyRequest, _context: Context) -> geo_pb2.InspectCopyResponse:
        record = await self._parts.callers.admit(required_namespace(request.namespace), request.sender)
        return geo_pb2.InspectCopyResponse(facts=await self._here(record, request.query))

    @rpc("InspectShard", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def _for_broker(self, request: InspectShardRequest, _context: Context) -> InspectShardResponse:
        shard = await self._parts.owners.find_here(topic_name(request.topic), request.shard_id)
        return await self._as_owner(request.query, shard)

    async def _at_peer(self, record: GeoNamespace, query: pb.CopyQuery) -> pb.CopyFacts:
        await self._definitions.check_original(record.namespace)
        connection, sender = await self._parts.connections.to(record)
        request = geo_pb2.InspectCopyRequest(namespace=record.namespace, sender=sender, query=query)
        try:
            return (await connection.call("InspectCopy", request, geo_pb2.InspectCopyResponse, LONG_CALL_S)).facts
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION:
                raise operation_refused(
                    f"{record.peer} runs a version that cannot verify its copy: upgrade all of its brokers"
                ) from None
            if refused.reason == common_pb2.ERROR_REASON_REFUSED:
                raise operation_refused(f"at {record.peer}, {refused.message}") from None
            raise PeerFailed(record.peer, refused) from None

    async def _here(self, record: GeoNamespace, query: pb.CopyQuery) -> pb.CopyFacts:
        match query.WhichOneof("subject"):
            case None:
                raise invalid_argument("the query is unknown: upgrade the brokers")
            case "definitions":
                return pb.CopyFacts(definitions=await self._compare_definitions(record))
            case "topics_after":
                after = query.topics_after and checked_topics([query.topics_after], record.namespace)[0]
                names, more = await self._topics.page(record.namespace, after, TOPICS_MAX)
                found = await bounded_map(partial(self._replicated, record), names)
                topics = [one.record.topic for one in found if one is not None]
                return pb.CopyFacts(topics=topics, next_after=names[-1] if more else "")
        topic = await self._replicated(record, *checked_topics([query.topic], record.namespace))
        if query.describe:
            return pb.CopyFacts(topic=None if topic is None else await self._describe(record, topic))
        if topic is None:
            raise operation_refused(f"the topic is no longer replicated (topic=`{query.topic}`)")
        if shard_of(topic.record, query.shard_id) is None:
            return pb.CopyFacts(next_offset=query.end_offset)
        return await self._ask_owner(query, query.shard_id)

    async def _replicated(self, record: GeoNamespace, name: str) -> Definition | None:
        found, sync = await self._topics.find(name), self._definitions.topics
        if found is None or found.record.is_hidden:
            return None
        definition = await sync.definition(found.record, record, await sync.policies(record.namespace))
        return definition if definition.is_included else None

    # --- topics ---

    async def _describe(self, record: GeoNamespace, definition: Definition) -> pb.TopicCopy:
        topic, shards = definition.record, await self._shards(definition.record)
        problems = why_stopped(topic), record.conflict, *(shard.problem for shard in shards)
        found = pb.TopicCopy(
            origin=definition.origin,
            peer_origin=topic.geo.peer_origin,
            term=record.term,
            is_primary=record.is_primary,
            is_failover=record.is_failover,
            is_paused=record.is_paused,
            problem=next(filter(None, problems), ""),
            is_schedule=topic.purpose is TopicPurpose.SCHEDULE,
            compacts=definition.applied.keeping.compacts,
            deletes=definition.applied.keeping.cleanup is not Cleanup.COMPACT,
            settings=_settings(record, definition),
            shards=shards,
        )
        replicated = (await self._topics.subscriptions.shadows.state(topic.topic)).listing.replicated
        ids = {name: one.geo.replication_id for name, one in replicated.items() if one.geo.state is COPIED}
        for name, _, problem in await self._parts.subscriptions.states(topic.topic):
            problem = problem if problem == NAME_TAKEN else ""
            found.subscriptions.add(name=name, replication_id=ids.get(name, 0), problem=problem)
        return found

    async def _shards(self, topic: TopicRecord) -> list[pb.ShardCopy]:
        ids = [shard.shard_id for shard in sorted(topic.shards, key=lambda shard: shard.born_epoch)]
        found = await bounded_map(partial(self._ask_owner, pb.CopyQuery(topic=topic.topic, offsets=True)), ids)
        if (await self._topics.read(topic.topic)).record.shards != topic.shards:
            raise unavailable(
                f"the topic's shards are changing: try again (topic=`{topic.topic}`)", retry_after_ms=RETRY_AFTER_MS
            )
        shards = {one.shard.shard_id: one.shard for one in found}
        for partition, shard_id in enumerate(partition_shards(topic) if topic.partitions else ()):
            shards[shard_id].partition = partition
        return list(shards.values())

    async def _ask_owner(self, query: pb.CopyQuery, shard_id: int) -> pb.CopyFacts:
        request, here = InspectShardRequest(topic=query.topic, query=query), partial(self._as_owner, query)
        ask = self._parts.owners.ask_owner
        try:
            return (await ask(shard_id, "InspectShard", request, here, InspectShardResponse, GEO_ADMIN_SERVICE)).facts
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_REFUSED:
                raise
            # The shard may have moved or been deleted, which the next attempt finds out.
            raise unavailable(refused.message, retry_after_ms=RETRY_AFTER_MS) from None

    async def _as_owner(self, query: pb.CopyQuery, shard: ServedShard) -> InspectShardResponse:
        return InspectShardResponse(facts=await inspect_shard(self._parts, query, shard))

    # --- schemas and the namespace's policy ---

    async def _compare_definitions(self, record: GeoNamespace) -> pb.DefinitionDifferences:
        definitions, namespace, peer = (
            self._definitions,
            record.namespace,
            await self._parts.connections.peer_of(record),
        )
        await definitions.check_original(namespace)
        warnings = await definitions.policies.warnings(namespace, peer)
        found = pb.DefinitionDifferences(policy_warnings=warnings, without_schemas=peer.without_schemas)
        if peer.without_schemas:
            return found
        own, _ = await definitions.subjects.own(namespace)
        theirs = (await definitions.subjects.of_peer(namespace, peer)).subjects
        for name in sorted({*own, *theirs}):
            pair = own.get(name, Subject()), theirs.get(name, Subject())
            found.subjects += 1
            if pair[0] != pair[1]:
                (found.conflicting if conflicting_version(*pair) else found.unsent).append(f"subject {name}")
        schemas = await definitions.schemas.compare(await self._parts.connections.with_context(peer.context))
        found.conflicting.extend(f"schema {one}" for one in sorted(schemas.conflicting))
        found.unsent.extend(f"schema {one}" for one in sorted(schemas.missing))
        del found.conflicting[LISTED_MAX:], found.unsent[LISTED_MAX:]
        return found


def _settings(record: GeoNamespace, definition: Definition) -> dict[str, str]:
    topic, policy = definition.record, definition.applied
    if topic.purpose is TopicPurpose.SCHEDULE:
        return {}
    found = {"partitions": str(topic.partitions), **dict(topic.kafka_settings)}
    found["geo_subscriptions"] = inheritable(policy.geo.geo_subscriptions, "", record.mode) or "none"
    for name, (part, field) in FIELDS.items():
        if part == "keeping" and (value := getattr(policy.keeping, field)) is not None:
            text = f"{value / 1e6:.16g}s" if field.endswith("_us") else str(getattr(value, "name", value))
            found[name] = text.lower()
    return found
