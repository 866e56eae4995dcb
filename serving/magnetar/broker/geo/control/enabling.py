"""The admin handler that starts to replicate a namespace, or changes its mode.

1. It checks the peer, the schemas, the subjects and all topics of both clusters, before it changes anything.
2. It stores the namespace's record, with a term and a generation above those of both clusters. From then on the
   namespace is replicated, and the elected broker repeats whatever remains to be done.
3. It copies the definitions itself, so that the peer normally has all topics when the call returns.
"""

from dataclasses import replace

from magnetar.broker.geo import terms
from magnetar.broker.geo.control.calls import refusing_without_peer, shown
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.peers import PeerAdmin, another_cluster, no_such_peer
from magnetar.broker.geo.control.states import mode_of, required_namespace
from magnetar.broker.geo.control.subjects import without_withdrawn
from magnetar.broker.geo.control.subjects_task import subject_conflict
from magnetar.broker.geo.control.topics import Definition, why_not_enabled
from magnetar.broker.geo.terms import SharedState
from magnetar.catalog.errors import checked_name, operation_refused, too_many_changes
from magnetar.catalog.geo_records import StoredNamespace
from magnetar.metadata.model.geo_codec import decode_peer, encode_namespace, namespace_to_message
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer, GeoPhase
from magnetar.metadata.store import KeyValue, Put, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.v1 import geo_pb2

PIPELINE_STATE = "public/pipelines"


class Enabling:
    def __init__(self, parts: ControlParts, definitions: Definitions, peers: PeerAdmin) -> None:
        self._parts = parts
        self._records = parts.topics.geo
        self._definitions = definitions
        self._peers = peers

    @rpc("EnableGeo", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def enable(self, request: pb.EnableGeoRequest, _context: Context) -> pb.EnableGeoResponse:
        namespace, mode = required_namespace(request.namespace), mode_of(request.mode) if request.mode else None
        if namespace == PIPELINE_STATE:
            raise operation_refused(
                "the state of pipelines contains offsets, which mean nothing in another cluster: replicate the "
                f"namespaces of their input topics instead (namespace=`{namespace}`)"
            )
        found = await self._parts.store.get(self._parts.keyspace.geo_peer(checked_name("peer", request.peer)))
        if found is None:
            raise no_such_peer(request.peer)
        peer = decode_peer(found.value)
        with refusing_without_peer():
            await self._check_peer(namespace, peer)
            theirs = await self._definitions.states.ask(namespace, peer)
            stored = await self._records.read_current(namespace)
            record = await self._planned(namespace, stored, theirs, peer, mode)
            is_new = stored is None or record.term != stored.record.term
            topics = await self._check_topics(record, peer, is_new=is_new, merge=request.merge)
            if is_new and not peer.without_schemas:
                await self._check_subjects(namespace, peer)
            warnings = await self._definitions.policies.warnings(namespace, peer)
            warnings += await self._definitions.topics.id_warnings(namespace, peer)
        response = pb.EnableGeoResponse(topics=len(topics), warnings=warnings)
        if request.merge and record.is_failover:
            record = replace(record, merges=True)  # Otherwise the links compare the keys (`links/merged_keys.py`).
        if not request.dry_run:
            await self._store(stored, record, found)
            names = await self._definitions.topics.names(namespace)
            response.warnings.extend(await self._definitions.try_sync(namespace, [*names, *topics]))
            record = (await self._definitions.stored(namespace)).record
        response.record.CopyFrom(namespace_to_message(record))
        return response

    async def _check_peer(self, namespace: str, peer: GeoPeer) -> None:
        connection = await self._parts.connections.with_context(peer.context)
        greeting = await self._peers.greeting_of(peer.name, connection)
        if greeting.instance != peer.instance:
            raise another_cluster(peer.name)
        if not greeting.knows_caller:
            raise operation_refused(f"the peer does not know this cluster: run `magnetar geo peer add` at {peer.name}")
        if greeting.without_schemas != peer.without_schemas:
            raise operation_refused(
                "only one cluster has added its peer with --without-schemas: add the peers again, with this option at "
                f"both clusters or at neither (peer=`{peer.name}`)"
            )
        if (greeting.kafka_namespace == namespace) != (self._parts.settings.kafka_namespace == namespace):
            raise operation_refused(
                "Kafka clients use this namespace in only one of the clusters: give the brokers of both clusters the "
                f"same kafka_namespace (here=`{self._parts.settings.kafka_namespace}` "
                f"peer=`{greeting.kafka_namespace}`)"
            )
        await self._definitions.markers.verify(peer)
        if not peer.without_schemas:
            await self._check_residues(peer, greeting)
            await self._peers.check_schemas(peer.name, connection)

    async def _check_residues(self, peer: GeoPeer, greeting: geo_pb2.GreetPeerResponse) -> None:
        own = await self._definitions.schemas.store.residue()
        theirs = [greeting.schema_residue] if greeting.HasField("schema_residue") else []
        problem = "two connected clusters would give the same ids to new schemas: run `magnetar geo peer add`"
        if own in (*theirs, *greeting.other_residues):
            raise operation_refused(f"{problem} for {peer.name} here again")
        if (await self._definitions.markers.other_residues(peer.instance)).intersection(theirs):
            raise operation_refused(f"{problem} at {peer.name} again")

    async def _planned(
        self, namespace: str, stored: StoredNamespace | None, theirs: SharedState, peer: GeoPeer, mode: GeoMode | None
    ) -> GeoNamespace:
        """Returns the record to store. It equals the stored record if the request is a repetition.

        Without a mode, a replicated namespace keeps its mode, and any other namespace is replicated one-way.
        """
        instance = await self._records.instance()
        known = terms.merged(namespace, None if stored is None else stored.record, theirs, instance, peer)
        own = SharedState() if known is None else terms.state_of(known)
        generation = max(own.generation, theirs.generation) + 1
        if known is None or not known.is_enabled:
            term = terms.next_own_term(max(own.term, theirs.term), instance, peer.instance)
            return GeoNamespace(
                namespace, peer.name, mode or GeoMode.ONE_WAY, term, is_primary=True, generation=generation
            )
        if known.peer != peer.name:
            raise operation_refused(
                f"the namespace is replicated to {known.peer}, and it can have only one peer: run `magnetar geo "
                f"disable {namespace}` first"
            )
        if not known.is_primary:
            raise operation_refused(
                "the namespace is replicated already, and this cluster is its standby: run the command at "
                f"{peer.name}, or change the roles with `magnetar geo switch` (namespace=`{namespace}`)"
            )
        if known.phase is GeoPhase.DRAINING:
            raise operation_refused(f"a switch is in progress: wait until it has ended (namespace=`{namespace}`)")
        return known if mode is None or known.mode is mode else replace(known, mode=mode, generation=generation)

    async def _check_topics(self, record: GeoNamespace, peer: GeoPeer, *, is_new: bool, merge: bool) -> list[str]:
        """Returns the topics of both clusters that are going to be replicated."""
        namespace, sync = record.namespace, self._definitions.topics
        listed = sync.of_peer(namespace, peer, with_contents=is_new and not merge)
        theirs = {one.record.topic: one async for one in listed}
        policies, own = await sync.policies(namespace), dict[str, Definition]()
        async for topic, _ in self._parts.topics.beginning_with(f"{namespace}/"):
            if not topic.is_hidden:
                own[topic.topic] = await sync.definition(topic, None, policies)
        names = sorted(name for name, one in (theirs | own).items() if one.is_included)
        for name in names:
            if problem := why_not_enabled(own.get(name), theirs.get(name), record.mode):
                raise operation_refused(f"{problem} (topic=`{name}`)")
        if filled := [name for name in names if name in theirs and theirs[name].has_messages]:
            raise operation_refused(
                "the peer already has messages in this namespace: run the command at the peer if it is to be the "
                "primary, delete those topics there, or pass --merge to give both clusters the messages of both "
                f"(topics=`{shown(filled)}`)"
            )
        return names

    async def _check_subjects(self, namespace: str, peer: GeoPeer) -> None:
        subjects = self._definitions.subjects
        own, _ = await subjects.own(namespace)
        theirs = (await subjects.of_peer(namespace, peer)).subjects
        if problem := subject_conflict(own, without_withdrawn(theirs, own)):
            raise operation_refused(problem)

    async def _store(self, before: StoredNamespace | None, record: GeoNamespace, peer: KeyValue) -> None:
        if before is None or before.record != record:
            namespace = record.namespace
            compares = [self._records.is_unchanged(namespace, before), unchanged(peer.key, peer.mod_revision)]
            put = Put(self._parts.keyspace.geo_namespace(namespace), encode_namespace(record))
            if not (await self._parts.store.txn(compares, [put, Put(peer.key, peer.value)])).succeeded:
                raise too_many_changes("namespace", namespace)
            await self._records.read_current(namespace)
