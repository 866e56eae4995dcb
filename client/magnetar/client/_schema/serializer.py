"""Turns what a producer with a schema sends into payloads."""

from __future__ import annotations

from typing import Any

from magnetar.client._schema.codecs import values_of
from magnetar.client._schema.registry import VALUE_SUFFIX, Schemas
from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import ANY, SchemaLike, prefix_of


class EncodedValue(bytes):
    """A payload that is complete: a blocking producer makes it in the thread of its user."""

    __slots__ = ()


class SchemaWriter:
    """Call `register` before the first payload."""

    def __init__(self, schema: SchemaLike, schemas: Schemas) -> None:
        """Raises InvalidArgument."""
        self._values = values_of(schema)
        if self._values.schema.type == ANY:
            raise InvalidArgument("a producer needs a schema of its own: Schema.any() is for consumers")
        self._schemas = schemas
        self._prefix = b""

    async def register(self, topic: str) -> None:
        """Raises SchemaMismatch, InvalidArgument, RetriableError."""
        registered = await self._schemas.register(f"{topic}{VALUE_SUFFIX}", self._values.schema)
        self._prefix = prefix_of(registered.id)

    def payload(self, value: Any) -> bytes:
        """Raises SchemaMismatch."""
        return value if type(value) is EncodedValue else EncodedValue(self._prefix + self._values.encoded(value))
