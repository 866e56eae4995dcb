"""Checks that a call of GeoService comes from the namespace's peer, and learns of newer terms from such calls."""

from collections.abc import Callable
from typing import Protocol, TypeVar

from magnetar.broker.geo.terms import with_peer_term
from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.geo_records import GeoRecords
from magnetar.catalog.geo_roles import choice_of_copy
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.node.rpc import invalid_argument
from magnetar.shard.geo.peer import PeerConnections
from magnetar.v1 import geo_pb2

COUNTER_MAX = 1 << 62


class _HasStamp(Protocol):
    @property
    def stamp(self) -> geo_pb2.GeoStamp: ...


ResponseT = TypeVar("ResponseT", bound=_HasStamp)


class PeerCallers:
    def __init__(self, records: GeoRecords, connections: PeerConnections) -> None:
        self._records = records
        self._connections = connections
        self.on_admitted: Callable[[GeoPeer], None] = lambda peer: None

    async def admit(self, namespace: str, sender: geo_pb2.GeoSender) -> GeoNamespace:
        """Returns the namespace's record, whose term is at least that of the sender.

        Raises:
            RpcError: GEO_CONFLICT, if this cluster does not replicate the namespace with the sender.
            MetadataError: The metadata store did not respond.
        """
        self._connections.check_allowed()
        instance = await self._records.instance()
        if sender.target_instance != instance:
            raise geo_conflict(
                "the peer's address leads to another cluster than before: if the peer was replaced, disable its "
                f"namespaces, remove the peer and add it again (namespace=`{namespace}`)"
            )
        stored = self._records.namespaces.get(namespace)
        if stored is None or not stored.record.is_enabled:
            stored = await self._records.read_current(namespace)
        record = _enabled(namespace, None if stored is None else stored.record)
        peer = await self._connections.peer_of(record)
        check_not_restored(peer, is_for_peer=True)
        if sender.instance != peer.instance:
            raise geo_conflict(
                "the call does not come from the namespace's peer: if a cluster was replaced, remove the peer and add "
                f"it again (namespace=`{namespace}` peer=`{peer.name}`)"
            )
        record = await self.adopt_term(record, peer, sender.term)
        check_chosen(record, is_for_peer=True)
        self.on_admitted(peer)
        if sender.HasField("stamp"):
            await self._connections.stamps.verify(peer.instance)  # A copy would store the messages after a gap.
            await self._connections.stamps.receive(peer.instance, sender.stamp)
        return record

    async def stamped(self, sender: geo_pb2.GeoSender, response: ResponseT) -> ResponseT:
        """Adds a new stamp to a response that tells the peer what this cluster has stored."""
        response.stamp.CopyFrom(await self._connections.stamps.issue(sender.instance))
        return response

    async def identify(self, sender: geo_pb2.GeoSender) -> GeoPeer:
        """Like `admit`, for a call that the peer may make before a namespace is replicated. Returns the peer."""
        peer = await self.peer_with(sender)
        check_not_restored(peer, is_for_peer=True)
        return peer

    async def peer_with(self, sender: geo_pb2.GeoSender) -> GeoPeer:
        """Returns the sender's record, even if this cluster was restored. Raises the errors of `admit`."""
        self._connections.check_allowed()
        if sender.target_instance == await self._records.instance():
            for peer in await self._records.read_peers():
                if peer.instance == sender.instance:
                    return peer
        raise geo_conflict(
            "the calling cluster is not a peer of this cluster, or the call is meant for another cluster: run "
            "`magnetar geo peer add` at both clusters"
        )

    async def adopt_term(self, record: GeoNamespace, peer: GeoPeer, term: int) -> GeoNamespace:
        """Stores the peer's term if it is higher than this cluster's term, and returns the resulting record."""
        if term <= record.term:
            return record
        check_counter(term)
        instance = await self._records.instance()

        def adopted(stored: GeoNamespace | None) -> GeoNamespace:
            current = _enabled(record.namespace, stored)
            return with_peer_term(current, term, instance, peer) if current.peer == peer.name else current

        return (await self._records.change(record.namespace, adopted)).record


def check_counter(value: int) -> None:
    """Refuses a term or generation that is too high to be increased, which would make a failover impossible."""
    if value > COUNTER_MAX:
        raise invalid_argument(f"a term or generation of the peer is too high: check its version (value=`{value}`)")


def check_not_restored(peer: GeoPeer, *, is_for_peer: bool = False) -> None:
    """Raises RpcError if this cluster was restored. With `is_for_peer`, the message is for an operator of the peer."""
    if peer.is_restored:
        cluster, where = ("that cluster", "there") if is_for_peer else ("this cluster", "here")
        raise geo_conflict(
            f"{cluster} was restored or copied, so it replicates nothing: if it replaces the original cluster, run "
            f"`magnetar geo peer add {peer.name}` {where} again"
        )


def check_chosen(record: GeoNamespace, *, is_for_peer: bool = False) -> None:
    """Raises RpcError while this cluster has an old state of the namespace that no operator has chosen."""
    if record.is_restored and record.is_enabled:
        cluster = "that cluster" if is_for_peer else "this cluster"
        raise geo_conflict(f"{cluster} was restored or copied, so it replicates nothing: {choice_of_copy(record)}")


def _enabled(namespace: str, record: GeoNamespace | None) -> GeoNamespace:
    if record is None or not record.is_enabled:
        raise geo_conflict(
            "one of the clusters does not replicate this namespace: run `magnetar geo enable` at the primary, or "
            f"`magnetar geo disable` at both clusters (namespace=`{namespace}`)"
        )
    return record
