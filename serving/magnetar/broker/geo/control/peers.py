"""Admin handlers that add, remove and list the other clusters."""

from pathlib import PurePosixPath

from magnetar.broker.geo.control.calls import PeerFailed, refusing_without_peer, shown
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.schema_ids import chosen_residue, id_conflict
from magnetar.catalog.errors import checked_name, operation_refused, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata.model.geo_codec import decode_peer, encode_peer, peer_to_message
from magnetar.metadata.model.geo_records import GeoPeer
from magnetar.metadata.store import Delete, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.shard.geo.peer import PeerConnection
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.v1 import geo_pb2

PEERS_MAX = 7
"""The maximum number of peers. Two clusters and all their other peers need different residues for schema ids."""


class PeerAdmin:
    def __init__(self, parts: ControlParts, definitions: Definitions) -> None:
        self._parts = parts
        self._records = parts.topics.geo
        self._definitions = definitions

    @rpc("GreetPeer", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def greet(self, request: geo_pb2.GreetPeerRequest, _context: Context) -> geo_pb2.GreetPeerResponse:
        """Describes this cluster to a cluster that is adding it as a peer, or is enabling a namespace."""
        parts, schemas = self._parts, self._definitions.schemas.store
        known = next((one for one in await self._records.read_peers() if one.instance == request.instance), None)
        return geo_pb2.GreetPeerResponse(
            instance=await self._records.instance(),
            max_message_bytes=parts.settings.max_message_bytes,
            takes_large_messages=True,
            knows_caller=known is not None,
            without_schemas=known is not None and known.without_schemas,
            schema_residue=await schemas.residue(),
            next_schema_id=(await schemas.begin()).next_id,
            kafka_namespace=parts.settings.kafka_namespace,
            other_residues=sorted(await self._definitions.markers.other_residues(request.instance)),
        )

    async def greeting_of(self, name: str, connection: PeerConnection) -> geo_pb2.GreetPeerResponse:
        """Returns a peer's description. Raises RpcError unless the two clusters can replicate to each other."""
        parts, instance = self._parts, await self._records.instance()
        try:
            request = geo_pb2.GreetPeerRequest(instance=instance)
            greeting = await connection.call("GreetPeer", request, geo_pb2.GreetPeerResponse)
        except RpcError as refused:
            raise PeerFailed(name, refused) from None
        if greeting.instance == instance:
            raise operation_refused(
                "the context file leads to this cluster, or to a copy of it: name the brokers of a cluster that was "
                f"created separately (peer=`{name}`)"
            )
        if not greeting.instance.isalnum():
            raise operation_refused(f"the peer has reported no valid instance id: check its version (peer=`{name}`)")
        if greeting.obstacle:
            raise operation_refused(f"the peer cannot use geo-replication yet: {greeting.obstacle} (peer=`{name}`)")
        if greeting.max_message_bytes != parts.settings.max_message_bytes:
            raise operation_refused(
                "the clusters have different message size limits, so one of them would reject messages of the other: "
                f"set the same max_message_bytes in both (here=`{parts.settings.max_message_bytes}` "
                f"peer=`{greeting.max_message_bytes}`)"
            )
        return greeting

    @rpc("AddPeer", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def add(self, request: pb.AddPeerRequest, _context: Context) -> pb.AddPeerResponse:
        """Adds a peer. Adding it again updates its context file, and lets a restored cluster use the peer again."""
        name = checked_name("peer", request.name)
        if not PurePosixPath(request.context).is_absolute() or not request.context.isprintable():
            raise invalid_argument(
                "the peer's context must be the absolute path of a file that every broker of this cluster can read "
                f"(peer=`{name}`)"
            )
        connection = await self._parts.connections.open(request.context)
        try:
            with refusing_without_peer():
                greeting = await self.greeting_of(name, connection)
                peer = GeoPeer(
                    name, greeting.instance, request.context, request.without_schemas, address=connection.addresses
                )
                await self._check_addable(peer)
                if not peer.without_schemas:
                    await self.check_schemas(name, connection)
        finally:
            await connection.close()
        if not request.dry_run:
            if not peer.without_schemas:
                await self._choose_residue(greeting)
            await self._store(peer, is_known=greeting.knows_caller)
        return pb.AddPeerResponse(peer=peer_to_message(peer))

    async def check_schemas(self, name: str, connection: PeerConnection) -> None:
        """Raises RpcError if a schema id has different meanings in the two clusters."""
        try:
            compared = await self._definitions.schemas.compare(connection)
        except RpcError as refused:
            raise PeerFailed(name, refused) from None
        if compared.conflicting:
            raise operation_refused(id_conflict(compared.conflicting))

    async def _check_addable(self, peer: GeoPeer) -> None:
        others = await self._records.read_peers()
        for other in others:
            if other.name == peer.name and other.instance != peer.instance:
                raise another_cluster(peer.name)
            if other.name != peer.name and other.instance == peer.instance:
                raise operation_refused(f"that cluster is already a peer: use its name, which is {other.name}")
        if sum(other.name != peer.name for other in others) >= PEERS_MAX:
            raise operation_refused(f"a cluster may have at most {PEERS_MAX} peers: remove one first")

    async def _choose_residue(self, greeting: geo_pb2.GreetPeerResponse) -> None:
        schemas, instance = self._definitions.schemas.store, await self._records.instance()
        of_peer = greeting.schema_residue if greeting.HasField("schema_residue") else None
        others = {*greeting.other_residues, *await self._definitions.markers.other_residues(greeting.instance)}
        for _ in range(CAS_ATTEMPTS):
            change = await schemas.begin()
            residue = chosen_residue(instance, await schemas.residue(), greeting.instance, of_peer, others)
            schemas.set_residue(change, residue, greeting.next_schema_id)
            if await schemas.commit(change):
                return
        raise too_many_changes("schema", "next")

    async def _store(self, peer: GeoPeer, *, is_known: bool) -> None:
        async def replaced(before: GeoPeer | None) -> GeoPeer:
            if before is not None and before.instance != peer.instance:
                raise another_cluster(peer.name)
            if before is not None and before.is_restored:
                await self._definitions.markers.supersede(peer)
                if is_known:
                    # The peer learns of the restore from the marker, and then copies all of its definitions again.
                    await self._definitions.markers.renew(peer)
            return peer

        updater = RecordUpdater(self._parts.store, self._parts.keyspace, "peer", decode_peer, encode_peer, None)
        await updater.update(self._parts.keyspace.geo_peer(peer.name), peer.name, replaced)
        self._records.peers[peer.name] = peer  # The operator's next command may be faster than the watch.

    @rpc("RemovePeer", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def remove(self, request: pb.RemovePeerRequest, _context: Context) -> pb.RemovePeerResponse:
        name, store = checked_name("peer", request.name), self._parts.store
        key = self._parts.keyspace.geo_peer(name)
        for _ in range(CAS_ATTEMPTS):
            if (found := await store.get(key)) is None:
                raise no_such_peer(name)
            # `enable` rewrites the peer's record, so the comparison below fails if a namespace is missing here.
            records = [stored.record for stored in await self._records.read_all(at_least=found.mod_revision)]
            if used := [record.namespace for record in records if record.is_enabled and record.peer == name]:
                raise operation_refused(
                    "namespaces are replicated to this peer: run `magnetar geo disable` for each of them first "
                    f"(peer=`{name}` namespaces=`{shown(used)}`)"
                )
            if request.dry_run or (await store.txn([unchanged(key, found.mod_revision)], [Delete(key)])).succeeded:
                return pb.RemovePeerResponse()
        raise too_many_changes("peer", name)

    @rpc("ListPeers", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list_peers(self, _request: pb.ListPeersRequest, _context: Context) -> pb.ListPeersResponse:
        return pb.ListPeersResponse(peers=map(peer_to_message, await self._records.read_peers()))


def no_such_peer(name: str) -> RpcError:
    return operation_refused(
        f"there is no such peer: add it with `magnetar geo peer add`, or see `magnetar geo peer list` (peer=`{name}`)"
    )


def another_cluster(name: str) -> RpcError:
    return operation_refused(
        "the peer's address leads to another cluster than before: correct the context file or, if the peer was "
        f"replaced, disable its namespaces, remove the peer and add it again (peer=`{name}`)"
    )
