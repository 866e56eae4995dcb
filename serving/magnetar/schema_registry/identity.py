"""Decides when two schemas are the same schema, and derives the digests and GUIDs under which they are found.

Pure: this module does no I/O.
"""

import hashlib
import json
import uuid
from dataclasses import dataclass
from enum import Enum

from magnetar.metadata.model.schema_records import SchemaRecord, SchemaType
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.schema_text import Canonical


class Match(Enum):
    """How closely a stored schema must match. Each value names the attribute of `Canonical` that is compared."""

    EXACT = "identity"
    NORMALIZED = "normalized"
    LOOKUP = "lookup_form"


@dataclass(frozen=True, slots=True)
class CheckedSchema:
    """A valid schema with resolved references."""

    record: SchemaRecord
    forms: Canonical

    def digests(self, match: Match) -> list[str]:
        """Returns the digests under which the index may have this schema, the strictest first."""
        # Older brokers index and look up an Avro schema by the digest of its text, so include that digest too.
        texts = [self.record.text] if self.record.type is SchemaType.AVRO else []
        texts.append(self.forms.identity)
        if match is not Match.EXACT and self.record.type is not SchemaType.AVRO:
            texts.append(f"normalized {self.forms.normalized}")
        metadata = [self.record.metadata] if self.record.metadata else []
        values = ([self.record.type.value, text, _references(self.record), *metadata] for text in texts)
        return [hashlib.sha256(json.dumps(value).encode()).hexdigest() for value in values]

    def may_match(self, stored: SchemaRecord, match: Match) -> bool:
        """Compares everything but the text. A schema without metadata matches any metadata, as in Confluent's
        registry."""
        order = list if match is Match.EXACT else sorted
        return (
            stored.type is self.record.type
            and order(_references(stored)) == order(_references(self.record))
            and self.record.metadata in ("", stored.metadata)
        )

    def matches(self, stored: Canonical, match: Match) -> bool:
        return bool(getattr(stored, match.value) == getattr(self.forms, match.value))


def _references(record: SchemaRecord) -> list[tuple[str, str, int, int]]:
    return [(one.name, one.subject, one.version, one.schema_id) for one in record.references]


def guid_of(schema_id: int, record: SchemaRecord) -> str:
    """Returns the schema's GUID.

    Unless the GUID was imported, it ends with the schema's id, so the schema can be found without an index.
    """
    digest = hashlib.sha256(f"{record.type.value} {record.text}".encode()).digest()
    return record.guid or str(uuid.UUID(bytes=digest[:12] + schema_id.to_bytes(4)))


def id_in_guid(guid: uuid.UUID) -> int:
    return int.from_bytes(guid.bytes[12:])


def guid_digest(guid: object) -> str:
    """Returns the digest under which an imported GUID is indexed."""
    return f"guid-{guid}"


def checked_guid(text: str) -> str:
    """Returns a submitted GUID in its standard form, or "" if there is none. Raises SchemaProblem."""
    try:
        return text and str(uuid.UUID(text))
    except ValueError:
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "`guid` must be a UUID") from None


def checked_metadata(text: str) -> str:
    """Returns submitted metadata as JSON with sorted keys, or "" if it is empty. Raises SchemaProblem."""
    try:
        fields = {name: value for name, value in json.loads(text or "{}").items() if value}
        return json.dumps(fields, sort_keys=True, separators=(",", ":"), allow_nan=False) if fields else ""
    except ValueError, AttributeError, RecursionError:
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "`metadata` must be a JSON object") from None
