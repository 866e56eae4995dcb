"""Converts the records of geo-replication to and from their stored form."""

from typing import cast

from magnetar.metadata.model.codec import enum_of, parse_record
from magnetar.metadata.model.geo_records import GeoMarkers, GeoMode, GeoNamespace, GeoPeer, GeoPhase, Marker
from magnetar.v1 import geo_pb2 as pb


def peer_to_message(peer: GeoPeer) -> pb.GeoPeerRecord:
    return pb.GeoPeerRecord(
        name=peer.name,
        instance=peer.instance,
        context=peer.context,
        without_schemas=peer.without_schemas,
        is_restored=peer.is_restored,
        address=peer.address,
    )


def encode_peer(peer: GeoPeer) -> bytes:
    return peer_to_message(peer).SerializeToString(deterministic=True)


def decode_peer(data: bytes) -> GeoPeer:
    message = parse_record(pb.GeoPeerRecord, data)
    return GeoPeer(
        message.name, message.instance, message.context, message.without_schemas, message.is_restored, message.address
    )


def marker_to_message(marker: Marker) -> pb.GeoMarker:
    return pb.GeoMarker(number=marker.number, value=marker.value)


def marker_from_message(message: pb.GeoMarker) -> Marker:
    return Marker(message.number, message.value)


def encode_markers(markers: GeoMarkers) -> bytes:
    return pb.GeoMarkersRecord(
        confirmed=marker_to_message(markers.confirmed),
        offered=None if markers.offered is None else marker_to_message(markers.offered),
        of_peer=marker_to_message(markers.of_peer),
        peer_residue=markers.peer_residue,
    ).SerializeToString(deterministic=True)


def decode_markers(data: bytes) -> GeoMarkers:
    message = parse_record(pb.GeoMarkersRecord, data)
    offered = marker_from_message(message.offered) if message.HasField("offered") else None
    residue = message.peer_residue if message.HasField("peer_residue") else None
    return GeoMarkers(marker_from_message(message.confirmed), offered, marker_from_message(message.of_peer), residue)


def namespace_to_message(record: GeoNamespace) -> pb.GeoNamespaceRecord:
    return pb.GeoNamespaceRecord(
        namespace=record.namespace,
        peer=record.peer,
        mode=cast("pb.GeoMode", record.mode.value),
        term=record.term,
        is_primary=record.is_primary,
        phase=cast("pb.GeoPhase", record.phase.value),
        is_paused=record.is_paused,
        bytes_per_s=record.bytes_per_s,
        generation=record.generation,
        is_failover=record.is_failover,
        merges=record.merges,
        is_restored=record.is_restored,
        subjects_term=record.subjects_term,
        conflict=record.conflict,
        deadline_us=record.deadline_us,
        switch_problem=record.switch_problem,
        compared_keys=record.compared_keys,
    )


def encode_namespace(record: GeoNamespace) -> bytes:
    return namespace_to_message(record).SerializeToString(deterministic=True)


def decode_namespace(data: bytes) -> GeoNamespace:
    message = parse_record(pb.GeoNamespaceRecord, data)
    return GeoNamespace(
        namespace=message.namespace,
        peer=message.peer,
        mode=enum_of(GeoMode, message.mode),
        term=message.term,
        is_primary=message.is_primary,
        phase=enum_of(GeoPhase, message.phase),
        is_paused=message.is_paused,
        bytes_per_s=message.bytes_per_s,
        generation=message.generation,
        is_failover=message.is_failover,
        merges=message.merges,
        is_restored=message.is_restored,
        subjects_term=message.subjects_term,
        conflict=message.conflict,
        deadline_us=message.deadline_us,
        switch_problem=message.switch_problem,
        compared_keys=tuple(message.compared_keys),
    )
