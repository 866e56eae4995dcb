"""The stored form of a message in the outbox table.

A row holds its schema instead of a schema id, because the application must be able to commit while the cluster is
unavailable. The relay registers the schema and adds the id.
"""

import base64
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from google.protobuf import descriptor_pool, message_factory

from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import Schema, SchemaLike, protobuf_classes, protobuf_schema, schema_of

TABLE = "magnetar_outbox"


class NewRow(NamedTuple):
    """The columns that the application writes. Times are microseconds since the epoch, and `properties` is JSON."""

    idempotency_key: str
    topic: str
    message_key: bytes | None
    payload: bytes
    properties: str | None
    value_schema: str | None
    event_time_us: int | None
    due_time_us: int | None


class Row(NamedTuple):
    """A committed row. Its id can be reused after it is deleted, so its id alone does not identify it."""

    id: int
    attempts: int
    message: NewRow


def properties_to_text(properties: Mapping[str, str] | None) -> str | None:
    return json.dumps(properties) if properties else None


def properties_from_text(text: str | None) -> dict[str, str] | None:
    """Raises InvalidArgument."""
    try:
        return None if text is None else dict(json.loads(text))
    except TypeError, ValueError:
        raise InvalidArgument("the column `properties` must hold a JSON object: correct the row") from None


def schema_to_text(schema: SchemaLike) -> str:
    """Returns a schema as JSON. A Protobuf schema includes the files that it imports, in dependency order."""
    if classes := protobuf_classes(schema):
        descriptor = classes[0].DESCRIPTOR
        files = [protobuf_schema(file).text for file in _with_imports(descriptor.file).values()]
        return json.dumps({"type": "PROTOBUF", "message": descriptor.full_name, "files": files})
    described = schema_of(schema)
    return json.dumps({"type": described.type, "text": described.text})


def schema_from_text(text: str) -> SchemaLike:
    """Raises InvalidArgument."""
    try:
        stored = json.loads(text)
        if stored["type"] != "PROTOBUF":
            return Schema(stored["type"], stored["text"])
        pool = descriptor_pool.DescriptorPool()
        for file in stored["files"]:
            pool.AddSerializedFile(base64.b64decode(file))
        return message_factory.GetMessageClass(pool.FindMessageTypeByName(stored["message"]))
    except KeyError, TypeError, ValueError:
        raise InvalidArgument("the column `value_schema` does not hold a schema: correct the row") from None


def _with_imports(file: Any) -> dict[str, Any]:
    imports = {name: one for direct in file.dependencies for name, one in _with_imports(direct).items()}
    return imports | {file.name: file}
