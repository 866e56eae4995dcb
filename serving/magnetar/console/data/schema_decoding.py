"""Decodes schema-encoded payloads to JSON, using the cluster's schemas or a schema that the user pastes."""

from magnetar.client import Message, Schema, SchemaMismatch
from magnetar.client._tooling.schemas import WriterSchema, as_json, exact_json, values_of
from magnetar.client.schema import PREFIX_BYTES, schema_id_of


def registered_value(message: Message) -> bytes | None:
    """Returns as JSON the value of a message that was read with `Schema.any()`.

    Returns None if the message names no schema or does not fit its schema.
    """
    if not schema_id_of(message.payload):
        return None
    try:
        return exact_json(message.value, message.payload)
    except SchemaMismatch, ValueError:
        return None


def avro_value(text: str, payload: bytes) -> bytes:
    """Decodes a payload to JSON with the given Avro schema. Raises ValueError or SchemaMismatch."""
    schema = Schema.avro(text)
    values, writer = values_of(schema), WriterSchema(schema, {})
    # The payload seems to start with a schema id. Either it has an id from another registry, or the data merely looks
    # like one.
    if schema_id_of(payload):
        try:
            return as_json(values.decoded(writer, payload[PREFIX_BYTES:]))
        except SchemaMismatch:
            pass
    return as_json(values.decoded(writer, payload))
