"""Detects that this cluster runs on a copy of its data directories, or on a snapshot of an earlier state.

Such a cluster has the instance id and the origins of the original, but it assigns offsets that the original has already
used. The peer would skip the new messages as duplicates. Each cluster therefore leaves a random marker with its peer,
and replaces the marker when a broker has started, before the peer is asked to copy definitions, a second after messages
or acknowledgements were sent or received, and otherwise every minute:

1. It stores a new marker as `offered`, unless an earlier offer is still unconfirmed.
2. It asks the peer to exchange the confirmed marker for the offered one.
3. If the peer has neither marker nor an older one, another cluster with this instance id has continued without this
   cluster. This cluster then marks itself as restored. Otherwise it stores the offered marker as confirmed.

A snapshot may have the newest marker and still lack what was sent afterwards. An offer therefore also has the cluster's
stamp (`shard/geo/stamps.py`), and fails like an unknown marker if the peer has received a later stamp.
"""

import asyncio
import secrets
from contextlib import suppress
from dataclasses import replace
from functools import partial

import structlog

from magnetar.broker.geo.callers import check_not_restored
from magnetar.broker.geo.control.calls import SharedRuns, call_peer
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.catalog.errors import geo_conflict, too_many_changes
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.geo_codec import (
    decode_markers,
    encode_markers,
    encode_namespace,
    encode_peer,
    marker_from_message,
    marker_to_message,
)
from magnetar.metadata.model.geo_records import GeoMarkers, GeoNamespace, GeoPeer, Marker, as_restored
from magnetar.metadata.model.keyspace import COUNTER_SHARD
from magnetar.metadata.model.records import IDS_SKIPPED
from magnetar.metadata.store import Compare, MetadataError, Operation, Put, exists, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.schema_registry.store import SchemaStore
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_pb2 as pb

MARKER_BYTES = 16
AFTER_TRAFFIC_S = 1.0

log = structlog.get_logger("magnetar.geo")


def may_exchange(stored: Marker, confirmed: Marker, offered: Marker) -> bool:
    """Returns whether the peer, which has the marker `stored`, accepts the offered marker.

    If the stored marker is older than the confirmed one, it is the peer that has gone back. It notices that itself.
    """
    return stored in (confirmed, offered) or stored.number < confirmed.number


class MarkerExchange:
    """Exchanges the markers of this cluster and of its peers. Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts) -> None:
        self._parts = parts
        self._stamps = parts.connections.stamps
        self._verified: set[str] = set()
        """The instance ids of the peers that have accepted a new marker since this broker started."""
        self._runs: dict[GeoPeer, SharedRuns] = {}
        self._has_traffic: dict[GeoPeer, bool] = {}
        """For each peer with a task that renews its marker, whether there was traffic since the last renewal began."""
        parts.callers.on_admitted = self.note_traffic

    async def verify(self, peer: GeoPeer) -> None:
        """Raises GEO_CONFLICT if this cluster is a copy. Only a broker's first call needs the peer.

        A broker calls this before it sends anything, and before it lets the peer read any definition.
        """
        check_not_restored(peer)
        if peer.instance not in self._verified:
            await self._runs.setdefault(peer, SharedRuns(partial(self._verify_once, peer))).run()

    async def verify_instance(self, instance: str) -> None:
        """Like `verify`, for the peer with this instance id."""
        if instance not in self._verified:
            peers = [peer for peer in await self._parts.topics.geo.read_peers() if peer.instance == instance]
            if not peers:
                raise geo_conflict("the other cluster is not a peer of this cluster: run `magnetar geo peer add`")
            await self.verify(peers[0])

    async def _verify_once(self, peer: GeoPeer) -> None:
        if peer.instance not in self._verified:
            await self.renew(peer)

    def note_traffic(self, peer: GeoPeer) -> None:
        """Renews the marker soon, so that a copy of the disks from before this traffic is recognized."""
        if peer not in self._has_traffic:
            self._parts.tasks.spawn(partial(self._follow_traffic, peer), "renew a marker", peer=peer.name)
        self._has_traffic[peer] = True

    async def _follow_traffic(self, peer: GeoPeer) -> None:
        try:
            while self._has_traffic[peer]:
                await asyncio.sleep(AFTER_TRAFFIC_S)
                self._has_traffic[peer] = False
                if self._parts.topics.geo.peers.get(peer.name) == peer:
                    with suppress(RpcError, MetadataError):  # The elected broker tries again, and reports the problem.
                        await (self.renew(peer) if peer.instance in self._verified else self.verify(peer))
        finally:
            del self._has_traffic[peer]

    async def renew(self, peer: GeoPeer) -> None:
        """Takes the steps in the module docstring until the peer has a marker that did not exist before the call."""
        markers, _ = await self._read(peer)
        newest = (markers.offered or markers.confirmed).number
        for _ in range(CAS_ATTEMPTS):
            if markers.confirmed.number > newest:
                self._verified.add(peer.instance)
                return
            if markers.offered is None:
                offered = Marker(markers.confirmed.number + 1, secrets.token_bytes(MARKER_BYTES))
                await self._replace_own(peer, markers, markers.confirmed, offered)
            elif await self._offer(peer, markers.confirmed, markers.offered):
                await self._replace_own(peer, markers, markers.offered, None)
            elif await self._replace_own(peer, markers, markers.confirmed, markers.offered):
                # The write proves that the offer was not merely outdated by another broker of this cluster.
                await self._mark_restored(peer)
                check_not_restored(replace(peer, is_restored=True))
            markers, _ = await self._read(peer)
        raise too_many_changes("peer", peer.name)

    async def supersede(self, peer: GeoPeer) -> None:
        """Makes the next marker replace whichever marker the peer has, so that this cluster replaces its original."""
        markers, _ = await self._read(peer)
        number = max(self._parts.now_us(), markers.confirmed.number + 2)
        await self._stamps.begin_run(peer.instance, at_least=number)
        if not await self._replace_own(peer, markers, Marker(number), None):
            raise too_many_changes("peer", peer.name)

    async def _replace_own(self, peer: GeoPeer, seen: GeoMarkers, confirmed: Marker, offered: Marker | None) -> bool:
        """Stores this cluster's markers, unless they differ from `seen`. The peer's marker may change meanwhile."""
        for _ in range(CAS_ATTEMPTS):
            markers, revision = await self._read(peer)
            if (markers.confirmed, markers.offered) != (seen.confirmed, seen.offered):
                return False
            if await self._write(peer, revision, replace(markers, confirmed=confirmed, offered=offered)):
                return True
        raise too_many_changes("peer", peer.name)

    async def _offer(self, peer: GeoPeer, confirmed: Marker, offered: Marker) -> bool:
        request = pb.ExchangeMarkerRequest(
            confirmed=marker_to_message(confirmed),
            offered=marker_to_message(offered),
            schema_residue=await SchemaStore(self._parts.store, self._parts.keyspace).residue(),
            stamp=await self._stamps.to_offer(peer.instance),
        )
        response = await call_peer(self._parts, peer, request, pb.ExchangeMarkerResponse)
        return response.is_accepted and await self._stamps.has_issued(peer.instance, response.stamp_count)

    @rpc("ExchangeMarker", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def exchange(self, request: pb.ExchangeMarkerRequest, _context: Context) -> pb.ExchangeMarkerResponse:
        """Handles the peer's offer."""
        peer = await self._parts.callers.peer_with(request.sender)
        confirmed, offered = marker_from_message(request.confirmed), marker_from_message(request.offered)
        residue = request.schema_residue if request.HasField("schema_residue") else None
        for _ in range(CAS_ATTEMPTS):
            markers, revision = await self._read(peer)
            is_accepted = may_exchange(markers.of_peer, confirmed, offered)
            if is_accepted and markers.of_peer not in (confirmed, offered):
                await self._touch_namespaces(peer)
                as_read = unchanged(self._parts.keyspace.geo_markers(peer.instance), revision)
                if not await self._stamps.replace(peer.instance, request.stamp, as_read):
                    continue
            count = await self._stamps.merge(peer.instance, request.stamp) if is_accepted else None
            is_accepted = count is not None
            after = replace(markers, of_peer=offered, peer_residue=residue) if is_accepted else markers
            if await self._write(peer, revision, after):
                return pb.ExchangeMarkerResponse(is_accepted=is_accepted, stamp_count=count)
        raise too_many_changes("peer", peer.name)

    async def other_residues(self, instance: str) -> set[int]:
        """Returns the residues of the schema ids of all peers except the one with this instance id."""
        others = [one for one in await self._parts.topics.geo.read_peers() if one.instance != instance]
        found = [(await self._read(one))[0].peer_residue for one in others if not one.without_schemas]
        return {residue for residue in found if residue is not None}

    async def _touch_namespaces(self, peer: GeoPeer) -> None:
        """Rewrites the records of the peer's namespaces, so that all brokers copy all topics and schemas again."""
        records = self._parts.topics.geo
        for stored in await records.read_all():
            if (record := stored.record).peer == peer.name:
                put = Put(self._parts.keyspace.geo_namespace(record.namespace), encode_namespace(record))
                await self._commit(records.is_unchanged(record.namespace, stored), put)

    async def _mark_restored(self, peer: GeoPeer) -> None:
        """Makes the changes of a restore from a backup. The peer's record comes last, so a failure repeats them all."""
        log.warning("this cluster is a copy or an earlier state of the cluster that the peer knows", peer=peer.name)
        topics = self._parts.topics

        def restored(record: GeoNamespace | None) -> GeoNamespace:
            assert record is not None, "the record of a namespace is never deleted"
            return as_restored(record)

        for stored in await topics.geo.read_all():
            if stored.record.peer == peer.name:
                await topics.geo.change(stored.record.namespace, restored)
        await self._skip_used_ids(peer)
        async for record in topics.all():
            namespace = topics.geo.of_topic(record.topic)
            if not is_internal(record.topic) and (namespace is None or namespace.peer == peer.name):
                try:
                    await topics.mark_diverged(record.topic)
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                        raise
        key = self._parts.keyspace.geo_peer(peer.name)
        await self._commit(exists(key), Put(key, encode_peer(replace(peer, is_restored=True))))
        self._verified.discard(peer.instance)

    async def _skip_used_ids(self, peer: GeoPeer) -> None:
        """Advances the counters of shards and schemas past the ids that the original may have given to the peer."""
        parts, schemas = self._parts, SchemaStore(self._parts.store, self._parts.keyspace)
        ids = IdBlocks(parts.store, parts.keyspace, rng=parts.rng)
        await ids.next_id(COUNTER_SHARD, at_least=await ids.next_id(COUNTER_SHARD) + parts.rng.randrange(IDS_SKIPPED))
        connection = await parts.connections.with_context(peer.context)
        greeting = await connection.call("GreetPeer", pb.GreetPeerRequest(), pb.GreetPeerResponse)
        for _ in range(CAS_ATTEMPTS):
            change, residue = await schemas.begin(), await schemas.residue()
            if residue is None or peer.without_schemas:
                return
            schemas.set_residue(change, residue, greeting.next_schema_id)
            if await schemas.commit(change):
                return
        raise too_many_changes("schema", "next")

    async def _read(self, peer: GeoPeer) -> tuple[GeoMarkers, int]:
        found = await self._parts.store.get(self._parts.keyspace.geo_markers(peer.instance))
        return (GeoMarkers(), 0) if found is None else (decode_markers(found.value), found.mod_revision)

    async def _write(self, peer: GeoPeer, revision: int, markers: GeoMarkers) -> bool:
        key = self._parts.keyspace.geo_markers(peer.instance)
        return await self._commit(unchanged(key, revision), Put(key, encode_markers(markers)))

    async def _commit(self, condition: Compare, operation: Operation) -> bool:
        return (await self._parts.store.txn([condition], [operation])).succeeded
