"""What is stored about schemas. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

SCHEMA_ID_MAX = (1 << 31) - 1
"""Clients read it as a signed number of 4 bytes."""


class SchemaType(Enum):
    """Types of schemas by the names that Kafka's serialisers send."""

    AVRO = "AVRO"
    JSON = "JSON"
    PROTOBUF = "PROTOBUF"


class Compatibility(Enum):
    """With which earlier versions a new schema is compared, and how. BACKWARD: who has the new one reads what was
    written with the old one; FORWARD: the other way round; FULL: both. TRANSITIVE: with all versions, else with the
    newest."""

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"


@dataclass(frozen=True, slots=True)
class SchemaReference:
    """Another schema, which the text uses by this name. schema_id: 0 until the registry has found it."""

    name: str
    subject: str
    version: int
    schema_id: int = 0


@dataclass(frozen=True, slots=True)
class SchemaRecord:
    """One schema. It never changes."""

    type: SchemaType
    text: str
    references: tuple[SchemaReference, ...] = ()


@dataclass(frozen=True, slots=True)
class SubjectVersion:
    """deleted: it counts no longer, but its number is not used again."""

    schema_id: int
    deleted: bool = False
