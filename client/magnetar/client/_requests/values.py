"""Encodes and decodes replies. A value is plain JSON, so that a reply topic needs no schema and can carry any type."""

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from magnetar.client._producer.validation import payload_bytes
from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import Schema, SchemaLike

if TYPE_CHECKING:  # Programs that use only bytes do not import the codecs.
    from magnetar.client._schema.codecs import Values

CODECS_MAX = 256


def encoded_reply(value: Any) -> bytes:
    """Returns the payload of a reply. Raises InvalidArgument or SchemaMismatch."""
    if isinstance(value, bytes | bytearray | memoryview | str):
        return payload_bytes(value)
    if hasattr(value, "SerializeToString"):
        from google.protobuf.json_format import MessageToJson

        return MessageToJson(value, indent=None, descriptor_pool=value.DESCRIPTOR.file.pool).encode()
    kind: Any = type(value)
    return _codec(kind).encoded(value)


def reply_decoder(schema: SchemaLike | None) -> Callable[[bytes], Any]:
    """Returns the function that decodes replies, and may raise SchemaMismatch. Raises InvalidArgument."""
    if schema is None:
        return bytes
    key: Any = schema
    codec = _codec(key)
    if not codec.reads_plain_json or (isinstance(schema, Schema) and schema.type != "JSON"):
        raise InvalidArgument("replies are JSON: pass a model, one Protobuf class or Schema.json() as reply_schema")
    return codec.from_plain_json


@lru_cache(CODECS_MAX)
def _codec(schema: Any) -> Values:
    from magnetar.client._schema.codecs import values_of

    return values_of(schema)
