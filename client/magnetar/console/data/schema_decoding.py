"""Payloads that only a schema explains, as JSON: with the cluster's schemas, or with one that a person pastes."""

from __future__ import annotations

from magnetar.client import Message, Schema, SchemaMismatch
from magnetar.client._schema.codecs import WriterSchema, as_json, values_of
from magnetar.client.schema import PREFIX_BYTES, schema_id_of


def registered_value(message: Message) -> bytes | None:
    """The value of a message from a reader with `Schema.any()`. None: it names no schema, or does not fit it."""
    if not schema_id_of(message.payload):
        return None
    try:
        return as_json(message.value)
    except (SchemaMismatch, ValueError):
        return None


def avro_value(text: str, payload: bytes) -> bytes:
    """Decoded with this Avro schema. Raises ValueError, SchemaMismatch."""
    schema = Schema.avro(text)
    values, writer = values_of(schema), WriterSchema(schema, {})
    if schema_id_of(payload):  # The id is from another registry, unless the data only looks like one.
        try:
            return as_json(values.decoded(writer, payload[PREFIX_BYTES:]))
        except SchemaMismatch:
            pass
    return as_json(values.decoded(writer, payload))
