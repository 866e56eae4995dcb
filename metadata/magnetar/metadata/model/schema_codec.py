"""Converts schemas to and from stored bytes and protobuf messages."""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.schema_records import (
    Compatibility,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectVersion,
)
from magnetar.v1 import schemas_pb2 as pb

M = TypeVar("M", bound=Message)

_TYPES = {
    SchemaType.AVRO: pb.SCHEMA_TYPE_AVRO,
    SchemaType.JSON: pb.SCHEMA_TYPE_JSON,
    SchemaType.PROTOBUF: pb.SCHEMA_TYPE_PROTOBUF,
}
_TYPE_OF: dict[int, SchemaType] = {number: type for type, number in _TYPES.items()}
_COMPATIBILITIES = {
    Compatibility.NONE: pb.COMPATIBILITY_NONE,
    Compatibility.BACKWARD: pb.COMPATIBILITY_BACKWARD,
    Compatibility.BACKWARD_TRANSITIVE: pb.COMPATIBILITY_BACKWARD_TRANSITIVE,
    Compatibility.FORWARD: pb.COMPATIBILITY_FORWARD,
    Compatibility.FORWARD_TRANSITIVE: pb.COMPATIBILITY_FORWARD_TRANSITIVE,
    Compatibility.FULL: pb.COMPATIBILITY_FULL,
    Compatibility.FULL_TRANSITIVE: pb.COMPATIBILITY_FULL_TRANSITIVE,
}
_COMPATIBILITY_OF: dict[int, Compatibility] = {number: one for one, number in _COMPATIBILITIES.items()}


def type_to_message(type: SchemaType) -> pb.SchemaType:
    return _TYPES[type]


def schema_to_message(schema: SchemaRecord) -> pb.Schema:
    references = [
        pb.SchemaReference(name=one.name, subject=one.subject, version=one.version, schema_id=one.schema_id)
        for one in schema.references
    ]
    return pb.Schema(type=_TYPES[schema.type], text=schema.text, references=references)


def schema_from_message(message: pb.Schema) -> SchemaRecord:
    """Raises DamagedRecord."""
    if message.type not in _TYPE_OF:
        raise DamagedRecord(f"this server does not know the type of the schema: upgrade it type=`{message.type}`")
    references = tuple(SchemaReference(one.name, one.subject, one.version, one.schema_id) for one in message.references)
    return SchemaRecord(_TYPE_OF[message.type], message.text, references)


def encode_schema(schema: SchemaRecord) -> bytes:
    return schema_to_message(schema).SerializeToString(deterministic=True)


def decode_schema(data: bytes) -> SchemaRecord:
    """Raises DamagedRecord."""
    return schema_from_message(_parsed(pb.Schema(), data))


def encode_subject_version(version: SubjectVersion) -> bytes:
    return pb.SubjectVersion(schema_id=version.schema_id, deleted=version.deleted).SerializeToString()


def decode_subject_version(data: bytes) -> SubjectVersion:
    """Raises DamagedRecord."""
    message = _parsed(pb.SubjectVersion(), data)
    return SubjectVersion(message.schema_id, message.deleted)


def compatibility_to_message(compatibility: Compatibility) -> pb.Compatibility:
    return _COMPATIBILITIES[compatibility]


def compatibility_from_message(number: int) -> Compatibility | None:
    """Returns the compatibility mode, or None if it is unset. Raises DamagedRecord."""
    if number == pb.COMPATIBILITY_UNSPECIFIED:
        return None
    if number not in _COMPATIBILITY_OF:
        raise DamagedRecord(f"this server does not know the compatibility: upgrade it compatibility=`{number}`")
    return _COMPATIBILITY_OF[number]


def encode_subject_settings(compatibility: Compatibility) -> bytes:
    return pb.SubjectSettings(compatibility=_COMPATIBILITIES[compatibility]).SerializeToString()


def decode_subject_settings(data: bytes) -> Compatibility | None:
    """Raises DamagedRecord."""
    return compatibility_from_message(_parsed(pb.SubjectSettings(), data).compatibility)


def _parsed(message: M, data: bytes) -> M:
    try:
        message.ParseFromString(data)
    except DecodeError:
        raise DamagedRecord(f"a stored record cannot be parsed: kind=`{message.DESCRIPTOR.name}`") from None
    return message
