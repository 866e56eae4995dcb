"""Converts the records of geo-replication to and from their stored form."""

from __future__ import annotations

from typing import cast

from magnetar.metadata.model.codec import enum_of, parse_record
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer, GeoPhase
from magnetar.v1 import geo_pb2 as pb


def peer_to_message(peer: GeoPeer) -> pb.GeoPeerRecord:
    return pb.GeoPeerRecord(name=peer.name, instance=peer.instance, context=peer.context)


def encode_peer(peer: GeoPeer) -> bytes:
    return peer_to_message(peer).SerializeToString(deterministic=True)


def decode_peer(data: bytes) -> GeoPeer:
    message = parse_record(pb.GeoPeerRecord, data)
    return GeoPeer(message.name, message.instance, message.context)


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
    )
