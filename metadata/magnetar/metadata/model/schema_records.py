"""The records of the schema registry.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from enum import Enum

SCHEMA_ID_MAX = (1 << 31) - 1
"""The largest schema id. Clients read the id as a signed 4-byte integer."""


class SchemaType(Enum):
    """Types of schemas by the names that Kafka's serialisers send."""

    AVRO = "AVRO"
    JSON = "JSON"
    PROTOBUF = "PROTOBUF"


class Compatibility(Enum):
    """Determines which earlier versions a new schema is checked against, and how.

    BACKWARD means that a reader with the new schema can read data written with the old schema. FORWARD is the reverse,
    and FULL requires both. The TRANSITIVE modes check against all versions, and the other modes only against the
    newest.
    """

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"


class RegistryMode(Enum):
    """Determines which changes a subject accepts.

    IMPORT accepts only schemas that come with their id. READONLY_OVERRIDE, if set for the cluster, also applies to
    subjects that have a mode of their own.
    """

    READWRITE = "READWRITE"
    READONLY = "READONLY"
    READONLY_OVERRIDE = "READONLY_OVERRIDE"
    IMPORT = "IMPORT"


@dataclass(frozen=True, slots=True)
class SubjectSettings:
    """The settings of a subject or of the cluster. A setting that is None is inherited."""

    compatibility: Compatibility | None = None
    normalize: bool | None = None
    mode: RegistryMode | None = None


@dataclass(frozen=True, slots=True)
class SchemaReference:
    """A reference to another schema, which the schema text uses under `name`.

    `schema_id` is 0 until the registry has resolved the reference.
    """

    name: str
    subject: str
    version: int
    schema_id: int = 0


@dataclass(frozen=True, slots=True)
class SchemaRecord:
    """One schema. It never changes.

    Attributes:
        metadata: Confluent's `metadata` object as JSON with sorted keys, or "". It is part of the schema's identity.
        guid: The GUID that an imported schema had in its first registry. Other schemas have a derived GUID.
        descriptor: The serialized FileDescriptorProto of a Protobuf schema. If it is empty, brokers compile the text.
    """

    type: SchemaType
    text: str
    references: tuple[SchemaReference, ...] = ()
    metadata: str = ""
    guid: str = ""
    descriptor: bytes = b""


@dataclass(frozen=True, slots=True)
class SubjectVersion:
    """One version of a subject.

    A `deleted` version is ignored by compatibility checks, but its number is not reused.
    """

    schema_id: int
    deleted: bool = False
