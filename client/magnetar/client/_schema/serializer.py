"""Serializes values to payloads for a producer that has a schema."""

from __future__ import annotations

from typing import Any

from magnetar.client._schema.codecs import values_of
from magnetar.client._schema.registry import VALUE_SUFFIX, Schemas
from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import ANY, SchemaLike, prefix_of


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
        registered = await self._schemas.register(f"{topic}{VALUE_SUFFIX}", self._schema)
        self._prefix = prefix_of(registered.id)

    def payload(self, value: Any) -> bytes:
        """Returns the encoded value with the schema id prefix. Raises SchemaMismatch if the value is invalid."""
        return value if type(value) is EncodedValue else EncodedValue(self._prefix + self._values.encoded(value))
