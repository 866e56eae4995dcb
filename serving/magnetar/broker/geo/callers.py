"""Checks that a call of GeoService comes from the namespace's peer, and learns of newer terms from such calls."""

from __future__ import annotations

from dataclasses import replace

from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.geo_records import GeoRecords
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer, GeoPhase, is_primary_in
from magnetar.shard.geo.peer import PeerConnections
from magnetar.v1 import geo_pb2


class PeerCallers:
    def __init__(self, records: GeoRecords, connections: PeerConnections) -> None:
        self._records = records
        self._connections = connections

    async def admit(self, namespace: str, sender: geo_pb2.GeoSender) -> GeoNamespace:
        """Returns the namespace's record, whose term is at least that of the sender.

        Raises:
            RpcError: GEO_CONFLICT, if this cluster does not replicate the namespace with the sender.
            MetadataError: The metadata store did not respond.
        """
        stored = self._records.namespaces.get(namespace)
        if stored is None or not stored.record.is_enabled:
            stored = await self._records.read_current(namespace)
        record = _enabled(namespace, None if stored is None else stored.record)
        peer = await self._connections.peer_of(record)
        instance = await self._records.instance()
        if (sender.instance, sender.target_instance) != (peer.instance, instance):
            raise geo_conflict(
                "the call does not come from the namespace's peer, or is meant for another cluster: if a cluster was "
                f"replaced, remove the peer and add it again (namespace=`{namespace}` peer=`{peer.name}`)"
            )
        return await self.adopt_term(record, peer, sender.term)

    async def adopt_term(self, record: GeoNamespace, peer: GeoPeer, term: int) -> GeoNamespace:
        """Stores the peer's term if it is higher than this cluster's term, and returns the resulting record."""
        if term <= record.term:
            return record
        is_primary = is_primary_in(term, await self._records.instance(), peer.instance)

        def adopted(stored: GeoNamespace | None) -> GeoNamespace:
            current = _enabled(record.namespace, stored)
            if current.term >= term or current.peer != peer.name:
                return current
            return replace(current, term=term, is_primary=is_primary, phase=GeoPhase.ACTIVE)

        return (await self._records.change(record.namespace, adopted)).record


def _enabled(namespace: str, record: GeoNamespace | None) -> GeoNamespace:
    if record is None or not record.is_enabled:
        raise geo_conflict(
            "one of the clusters does not replicate this namespace: run `magnetar geo enable` at the primary, or "
            f"`magnetar geo disable` at both clusters (namespace=`{namespace}`)"
        )
    return record
