"""Converts schemas to and from stored bytes and protobuf messages."""

from magnetar.metadata.model.codec import DamagedRecord, parse_record
from magnetar.metadata.model.schema_records import (
    Compatibility,
    RegistryMode,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectSettings,
    SubjectVersion,
)
from magnetar.v1 import schemas_pb2 as pb

_TYPES: dict[SchemaType, pb.SchemaType] = {one: getattr(pb, f"SCHEMA_TYPE_{one.name}") for one in SchemaType}
_TYPE_OF: dict[int, SchemaType] = {number: type for type, number in _TYPES.items()}
_MODES: dict[RegistryMode, pb.RegistryMode] = {one: getattr(pb, f"REGISTRY_MODE_{one.name}") for one in RegistryMode}
_MODE_OF: dict[int, RegistryMode] = {number: mode for mode, number in _MODES.items()}
_COMPATIBILITIES: dict[Compatibility, pb.Compatibility] = {
    one: getattr(pb, f"COMPATIBILITY_{one.name}") for one in Compatibility
}
_COMPATIBILITY_OF: dict[int, Compatibility] = {number: one for one, number in _COMPATIBILITIES.items()}


def type_to_message(type: SchemaType) -> pb.SchemaType:
    return _TYPES[type]


def schema_to_message(schema: SchemaRecord) -> pb.Schema:
    references = [
        pb.SchemaReference(name=one.name, subject=one.subject, version=one.version, schema_id=one.schema_id)
        for one in schema.references
    ]
    return pb.Schema(
        type=_TYPES[schema.type],
        text=schema.text,
        references=references,
        metadata=schema.metadata,
        guid=schema.guid,
        file_descriptor=schema.descriptor,
    )


def schema_from_message(message: pb.Schema) -> SchemaRecord:
    """Converts a protobuf message to a schema. Raises DamagedRecord if the schema type is unknown."""
    if message.type not in _TYPE_OF:
        raise DamagedRecord(f"this server does not know the schema type: upgrade this server (type=`{message.type}`)")
    references = tuple(SchemaReference(one.name, one.subject, one.version, one.schema_id) for one in message.references)
    return SchemaRecord(
        _TYPE_OF[message.type], message.text, references, message.metadata, message.guid, message.file_descriptor
    )


def encode_schema(schema: SchemaRecord) -> bytes:
    return schema_to_message(schema).SerializeToString(deterministic=True)


def decode_schema(data: bytes) -> SchemaRecord:
    """Decodes a stored schema. Raises DamagedRecord."""
    return schema_from_message(parse_record(pb.Schema, data))


def encode_subject_version(version: SubjectVersion) -> bytes:
    return pb.SubjectVersion(schema_id=version.schema_id, deleted=version.deleted).SerializeToString()


def decode_subject_version(data: bytes) -> SubjectVersion:
    """Decodes a stored version of a subject. Raises DamagedRecord."""
    message = parse_record(pb.SubjectVersion, data)
    return SubjectVersion(message.schema_id, message.deleted)


def compatibility_to_message(compatibility: Compatibility) -> pb.Compatibility:
    return _COMPATIBILITIES[compatibility]


def compatibility_from_message(number: int) -> Compatibility | None:
    """Returns the compatibility mode, or None if it is unset. Raises DamagedRecord."""
    if number == pb.COMPATIBILITY_UNSPECIFIED:
        return None
    if number not in _COMPATIBILITY_OF:
        raise DamagedRecord(
            f"this server does not know the compatibility level: upgrade this server (compatibility=`{number}`)"
        )
    return _COMPATIBILITY_OF[number]


def encode_subject_settings(settings: SubjectSettings) -> bytes:
    message = pb.SubjectSettings(
        compatibility=None if settings.compatibility is None else _COMPATIBILITIES[settings.compatibility],
        mode=None if settings.mode is None else _MODES[settings.mode],
    )
    if settings.normalize is not None:
        message.normalize = settings.normalize
    return message.SerializeToString()


def decode_subject_settings(data: bytes) -> SubjectSettings:
    """Decodes the stored settings of a subject or of the cluster. Raises DamagedRecord."""
    message = parse_record(pb.SubjectSettings, data)
    if message.mode and message.mode not in _MODE_OF:
        raise DamagedRecord(f"this server does not know the registry mode: upgrade this server (mode=`{message.mode}`)")
    normalize = message.normalize if message.HasField("normalize") else None
    return SubjectSettings(compatibility_from_message(message.compatibility), normalize, _MODE_OF.get(message.mode))
