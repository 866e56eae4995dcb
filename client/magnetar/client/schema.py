"""Message schemas, and the application models from which they are derived.

A payload with a schema starts with a zero byte and the 4-byte schema id, which is the format of Kafka's serialisers.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol, Self, TypeAlias

from magnetar.client.errors import InvalidArgument

MAGIC = 0
ANY = "ANY"
PREFIX_BYTES = 5


class Model(Protocol):
    """A Pydantic model. It is recognised by its methods, so that the client does not depend on Pydantic."""

    @classmethod
    def model_json_schema(cls) -> dict[str, Any]: ...
    @classmethod
    def model_validate(cls, obj: Any, /) -> Self: ...
    @classmethod
    def model_validate_json(cls, json_data: bytes, /) -> Self: ...
    def model_dump_json(self, *, by_alias: bool | None = None) -> str: ...


ModelClass: TypeAlias = type[Model]


@dataclass(frozen=True, slots=True)
class Schema:
    """A schema in text form. Create it with `Schema.avro`, `Schema.json`, `Schema.protobuf` or `Schema.any`.

    Attributes:
        type: "AVRO", "JSON" or "PROTOBUF". Consumers can also use "ANY".
        text: The schema definition.
    """

    type: str
    text: str

    @classmethod
    def avro(cls, text: str) -> Schema:
        """Returns an Avro schema, with which clients send and receive dicts. Using it requires the `schemas` extra."""
        return cls("AVRO", _checked(text))

    @classmethod
    def json(cls, text: str) -> Schema:
        """Returns a JSON schema, with which clients send and receive dicts. Using it requires the `schemas` extra."""
        return cls("JSON", _checked(text))

    @classmethod
    def protobuf(cls, text: str) -> Schema:
        """Returns a schema for the text of a `.proto` file. It can be registered, but not used to produce or
        consume."""
        return cls("PROTOBUF", _checked(text))

    @classmethod
    def any(cls) -> Schema:
        """Returns a consumer schema that decodes each message to a dict, whichever schema it was written with.

        Decoding Avro requires the `schemas` extra.
        """
        return cls(ANY, "")

    @classmethod
    def of(cls, model: ModelClass) -> Schema:
        """Returns the JSON schema of a Pydantic model."""
        return cls("JSON", json.dumps(model.model_json_schema(), ensure_ascii=False))


SchemaLike: TypeAlias = Schema | ModelClass
"""The types that the `schema=` argument accepts."""

Value: TypeAlias = bytes | Model | Mapping[str, Any]
"""A value to send: bytes or, with a schema, a model instance or a dict."""


def _checked(text: str) -> str:
    if not isinstance(text, str):
        raise InvalidArgument(f"a schema is given as its text, a str: type=`{type(text).__name__}`")
    return text


def is_model(schema: object) -> bool:
    return isinstance(schema, type) and hasattr(schema, "model_json_schema") and hasattr(schema, "model_validate_json")


def schema_of(schema: SchemaLike) -> Schema:
    """Converts a `schema=` argument to a Schema. Raises InvalidArgument for unsupported types."""
    if isinstance(schema, Schema):
        return schema
    if not is_model(schema):
        raise InvalidArgument("schema= takes a Pydantic model, Schema.avro(text) or Schema.json(text)")
    return Schema.of(schema)


def prefix_of(schema_id: int) -> bytes:
    return bytes([MAGIC]) + schema_id.to_bytes(4)


def schema_id_of(payload: bytes) -> int:
    """Returns the schema id in the payload's prefix, or 0 if there is none."""
    return int.from_bytes(payload[1:PREFIX_BYTES]) if len(payload) >= PREFIX_BYTES and payload[0] == MAGIC else 0
