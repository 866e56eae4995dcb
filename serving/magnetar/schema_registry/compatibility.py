"""Determines which earlier versions a new schema must be compatible with, and whether it is."""

from collections.abc import Sequence

from magnetar.metadata.model.schema_records import Compatibility, SchemaType
from magnetar.schema_registry.avro_schema import avro_identity, avro_problems, canonical_avro
from magnetar.schema_registry.json_schema import canonical_json_schema, json_schema_problems
from magnetar.schema_registry.schema_text import Canonical, SchemaText, compact_json, one_line, parsed_json

DEFAULT = Compatibility.BACKWARD

PROBLEMS_MAX = 10
PROBLEM_CHARACTERS_MAX = 200
"""Maximum length of one problem. Errors are sent in call metadata, which is limited to 8 KiB."""

_TRANSITIVE = frozenset(
    {Compatibility.BACKWARD_TRANSITIVE, Compatibility.FORWARD_TRANSITIVE, Compatibility.FULL_TRANSITIVE}
)


def canonical(schema: SchemaText) -> Canonical:
    """Validates a new schema. Raises InvalidSchema or CompilerUnavailable."""
    if schema.type is SchemaType.PROTOBUF:
        # Imported here to save memory in brokers that have no Protobuf schemas.
        from magnetar.schema_registry.protobuf_schema import canonical_protobuf

        return canonical_protobuf(schema)
    text = canonical_avro(schema) if schema.type is SchemaType.AVRO else canonical_json_schema(schema)
    return stored(SchemaText(schema.type, text), b"")


def stored(schema: SchemaText, descriptor: bytes) -> Canonical:
    """Describes a schema that is known to be valid. Raises InvalidSchema or CompilerUnavailable for Protobuf."""
    if schema.type is SchemaType.PROTOBUF:
        from magnetar.schema_registry.protobuf_schema import stored_protobuf

        return stored_protobuf(schema, descriptor)
    if schema.type is SchemaType.AVRO:
        identity = avro_identity(schema.text)
        return Canonical(schema.text, identity, identity)
    normalized = compact_json(schema.type, parsed_json(schema.type, schema.text), sort_keys=True)
    return Canonical(schema.text, schema.text, normalized)


def compared_versions(compatibility: Compatibility, versions: Sequence[int]) -> Sequence[int]:
    """Returns the versions that a new schema must be compatible with. `versions` must be in ascending order."""
    if compatibility is Compatibility.NONE:
        return ()
    return versions if compatibility in _TRANSITIVE else versions[-1:]


def problems(compatibility: Compatibility, new: SchemaText, old: SchemaText) -> list[str]:
    """Returns why the new schema is incompatible with the old one, or an empty list. Raises InvalidSchema."""
    if new.type is not old.type:
        return [f"the schema type changed from {old.type.value} to {new.type.value}"]
    name = compatibility.value
    found: list[str] = []
    if name.startswith(("BACKWARD", "FULL")):
        found += _unreadable(new, old)
    if name.startswith(("FORWARD", "FULL")):
        found += [f"for readers with the earlier schema: {problem}" for problem in _unreadable(old, new)]
    return [one_line(problem, PROBLEM_CHARACTERS_MAX) for problem in found[:PROBLEMS_MAX]]


def _unreadable(reader: SchemaText, writer: SchemaText) -> list[str]:
    if reader.type is SchemaType.AVRO:
        return avro_problems(reader, writer)
    if reader.type is SchemaType.JSON:
        return json_schema_problems(reader, writer)
    from magnetar.schema_registry.protobuf_schema import protobuf_problems

    return protobuf_problems(reader, writer)
