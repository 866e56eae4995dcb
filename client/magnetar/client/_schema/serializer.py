"""Serializes values to payloads for a producer that has a schema."""

from contextlib import suppress
from typing import Any

from magnetar.client._schema.codecs import values_of
from magnetar.client._schema.registry import VALUE_SUFFIX, Schemas
from magnetar.client._schema.unions import is_part_of_union
from magnetar.client.errors import InvalidArgument, NotAuthorized, SchemaMismatch
from magnetar.client.schema import ANY, Schema, SchemaLike, prefix_of, schema_of


class EncodedValue(bytes):
    """Marks a payload as already serialized. A blocking producer serializes in the application's thread."""

    __slots__ = ()


class SchemaWriter:
    """Serializes values with one schema. Call `register` before serializing the first value."""

    def __init__(self, schema: SchemaLike, schemas: Schemas) -> None:
        """Prepares encoding. Raises InvalidArgument if the schema is invalid or cannot be used by a producer."""
        self._values = values_of(schema)
        if self._values.schema.type == ANY:
            raise InvalidArgument("a producer needs a specific schema: Schema.any() is for consumers")
        self._schema = schema
        self._schemas = schemas
        self._prefix = b""

    async def register(self, topic: str) -> None:
        """Registers the schema for the topic. Raises SchemaMismatch, InvalidArgument or RetriableError."""
        self._prefix = await registered_prefix(self._schemas, topic, self._schema)

    def payload(self, value: Any) -> bytes:
        """Returns the encoded value with the schema id prefix. Raises SchemaMismatch if the value is invalid."""
        return value if type(value) is EncodedValue else EncodedValue(self._prefix + self._values.encoded(value))


async def registered_prefix(schemas: Schemas, topic: str, schema: SchemaLike, *, dry_run: bool = False) -> bytes:
    """Registers a schema for the topic, and returns the prefix of its payloads. Raises as `SchemaWriter.register`."""
    subject = f"{topic}{VALUE_SUFFIX}"
    try:
        schema_id = (await schemas.register(subject, schema, dry_run=dry_run)).id
    except SchemaMismatch:
        if not (schema_id := await _enclosing_union(schemas, subject, schema_of(schema))):
            raise
    return prefix_of(schema_id)


async def _enclosing_union(schemas: Schemas, subject: str, own: Schema) -> int:
    """Returns the id of the subject's newest version if that is a union with this schema's classes, or else 0."""
    if own.type == "JSON":
        with suppress(InvalidArgument, NotAuthorized):
            newest = await schemas.describe(subject)
            if newest.schema.type == "JSON" and is_part_of_union(own.text, newest.schema.text):
                return newest.id
    return 0
