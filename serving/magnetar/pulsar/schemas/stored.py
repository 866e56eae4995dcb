"""Converts between Pulsar's schemas and the records of the schema registry.

A record's metadata holds the schema exactly as its client sent it. The record's text is the Avro definition if the type
has one, so that the registry can validate, compare and show it.

Pure: this module does no I/O.
"""

import base64
import json
import re

from magnetar.metadata.model.schema_records import SchemaRecord, SchemaType
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.wire.pulsar import commands_pb2 as pb

TYPE_NAMES = {
    1: "STRING", 2: "JSON", 3: "PROTOBUF", 4: "AVRO", 5: "BOOLEAN", 6: "INT8", 7: "INT16", 8: "INT32", 9: "INT64",
    10: "FLOAT", 11: "DOUBLE", 12: "DATE", 13: "TIME", 14: "TIMESTAMP", 15: "KEY_VALUE", 16: "INSTANT",
    17: "LOCAL_DATE", 18: "LOCAL_TIME", 19: "LOCAL_DATE_TIME", 20: "PROTOBUF_NATIVE",
}  # fmt: skip
TYPE_NUMBERS = {name: number for number, name in TYPE_NAMES.items()}
DEFINITION_BYTES_MAX = 200 << 10
"""A record holds a definition twice, and must stay within the registry's limit."""
VERSION_BYTES = 8

_AUTO_CONSUME = 21
_OF_ENCODING = ("key.schema.type", "value.schema.type", "kv.encoding.type")
"""The properties that determine how a pair of a key and a value is encoded."""
_WITH_NAMES = ("name", "namespace", "aliases", "type", "fields", "items", "values")
_NOT_IN_NAMES = re.compile(r"[-$\x80-\uffff]")
"""Avro forbids these in names, but clients send them. For example, Java writes `$` before the name of a nested type."""


def is_typed(schema: pb.Schema) -> bool:
    """Returns False if the client uses plain bytes, or whichever schema a message has."""
    return schema.type > 0 and schema.type != _AUTO_CONSUME


def has_avro_definition(schema: pb.Schema) -> bool:
    return TYPE_NAMES.get(schema.type) in ("JSON", "PROTOBUF", "AVRO")


def root_message(schema: pb.Schema) -> object:
    """Returns the name of the message that a PROTOBUF_NATIVE schema describes. Raises Refusal."""
    try:
        return json.loads(schema.definition)["rootMessageTypeName"]
    except ValueError, RecursionError, LookupError, TypeError:
        raise unusable("the Protobuf schema does not name its root message") from None


def halves(pair: pb.Schema) -> dict[str, pb.Schema]:
    """Returns the schemas of the key and of the value. Each definition follows its length, which has four bytes."""
    found, rest, properties = {}, pair.definition, properties_of(pair)
    for name in ("key", "value"):
        end = 4 + max(int.from_bytes(rest[:4], signed=True), 0)
        kind = TYPE_NUMBERS.get(properties.get(f"{name}.schema.type", ""), 0)
        found[name], rest = pb.Schema(type=kind, name=name, definition=rest[4:end]), rest[end:]
    return found


def identity(schema: pb.Schema) -> object:
    """Returns what makes two schemas the same version. Clients in different languages differ in the rest."""
    properties = properties_of(schema)
    return schema.type, schema.definition, [properties.get(name) for name in _OF_ENCODING]


def properties_of(schema: pb.Schema) -> dict[str, str]:
    return {one.name: one.value for one in schema.properties}


def to_record(schema: pb.Schema) -> SchemaRecord:
    """Raises Refusal if the schema cannot be stored."""
    if schema.type not in TYPE_NAMES:
        raise unusable(f"this type of schema is not supported: use another type (type=`{schema.type}`)")
    if not schema.IsInitialized():
        raise unusable("the schema lacks its name or definition: send both, even if they are empty")
    if schema.ByteSize() > DEFINITION_BYTES_MAX:
        raise unusable(f"a schema may have at most {DEFINITION_BYTES_MAX} bytes: shorten it")
    try:
        text = _comparable(schema.definition.decode()) if has_avro_definition(schema) else '"bytes"'
    except UnicodeDecodeError:
        raise unusable("the schema's definition is not valid UTF-8: send an Avro definition") from None
    sent = base64.b64encode(schema.SerializeToString(deterministic=True)).decode()
    metadata = {"properties": {"pulsar.schema": sent, "pulsar.type": TYPE_NAMES[schema.type]}}
    return SchemaRecord(SchemaType.AVRO, text, metadata=json.dumps(metadata, separators=(",", ":")))


def _comparable(definition: str) -> str:
    """Returns an Avro definition with names that the registry accepts."""
    try:
        parsed = json.loads(definition)
        escaped = _escape_names(parsed)
        return definition if escaped == parsed else json.dumps(escaped, separators=(",", ":"))
    except ValueError, RecursionError:
        return definition  # The registry reports the error.


def _escape_names(part: object) -> object:
    if isinstance(part, dict):
        return {key: _escape_names(value) if key in _WITH_NAMES else value for key, value in part.items()}
    if isinstance(part, list):
        return list(map(_escape_names, part))
    return _NOT_IN_NAMES.sub(lambda found: f"_x{ord(found[0]):x}_", part) if isinstance(part, str) else part


def from_record(record: SchemaRecord) -> pb.Schema:
    """Raises Refusal if an operator has imported another kind of schema into the subject."""
    sent = json.loads(record.metadata or "{}").get("properties", {}).get("pulsar.schema")
    if sent is None:
        raise unusable("the topic's subject has a schema that no Pulsar client has registered: delete that version")
    return pb.Schema.FromString(base64.b64decode(sent))


def encode_version(number: int) -> bytes:
    """Converts the number of a version in the registry, which counts from 1, to Pulsar's, which counts from 0."""
    return (number - 1).to_bytes(VERSION_BYTES)


def decode_version(version: bytes) -> int:
    """Returns the number in the registry, or 0 for the latest version, which clients send as nothing or as -1."""
    if len(version) not in (0, VERSION_BYTES):
        raise Refusal(f"a schema version has {VERSION_BYTES} bytes (bytes=`{len(version)}`)")
    return int.from_bytes(version, signed=True) + 1 if version else 0


def unusable(reason: str) -> Refusal:
    return Refusal(reason, ErrorCode.INCOMPATIBLE_SCHEMA)
