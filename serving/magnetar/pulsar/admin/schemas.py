"""The routes that read, upload and delete the schemas of a topic."""

import json
from http import HTTPStatus
from typing import Any

from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.schema_records import SchemaRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar.admin.call import Call, HttpProblem
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.schemas import stored
from magnetar.pulsar.schemas.service import Schemas
from magnetar.wire.pulsar import commands_pb2 as pb

LISTED_CHARACTERS_MAX = 16 << 20


async def one_version(call: Call) -> dict[str, Any]:
    number = call.path_number("version") + 1 if "version" in call.variables else 0
    found = await call.broker.schemas.version(call.context, call.name.topic, number)
    if found is None:
        raise HttpProblem(f"the topic has no such schema (topic=`{call.name.topic}`)", HTTPStatus.NOT_FOUND)
    return _shown(found.version, found.schema)


async def all_versions(call: Call) -> dict[str, Any]:
    found, size = [], 0
    async for one in call.broker.schemas.versions(call.context, call.name.topic, is_current=True):
        if not one.deleted:
            if (size := size + len(one.schema.metadata)) > LISTED_CHARACTERS_MAX:
                raise HttpProblem("the topic's schemas are too large to list: read one version at a time")
            found.append(_shown(one.version, one.schema))
    return {"getSchemaResponses": found}


async def upload(call: Call) -> dict[str, Any]:
    """Registers a schema as a producer would. As in Pulsar, the topic need not exist, and is not created."""
    topic, schema = call.name.topic, _uploaded(call.body(dict, size_bytes_max=4 * stored.DEFINITION_BYTES_MAX))
    call.context.check(Rule.PRODUCE, Resource(topic))
    if (found := await call.broker.topics.find(topic)) is not None:
        await call.broker.topics.admit_pulsar(found.record, marks=False)
    record = TopicRecord(topic, 0, ()) if found is None else found.record
    try:
        number = await Schemas(call.broker).register(call.context.for_method("RegisterSchema"), record, schema)
    except Refusal as refusal:
        if refusal.code is ErrorCode.INCOMPATIBLE_SCHEMA:
            raise HttpProblem(refusal.reason, HTTPStatus.CONFLICT) from None
        raise
    return {"version": {"version": number - 1}}


async def delete(call: Call) -> dict[str, int]:
    call.context.check(Rule.ADMIN, Resource(call.name.topic))
    last = await call.broker.schemas.version(call.context, call.name.topic, 0)
    await call.broker.schemas.delete(call.context.for_method("DeleteSchemas"), call.name.topic)
    return {"version": -1 if last is None else last.version}


def _uploaded(body: dict[str, Any]) -> pb.Schema:
    try:
        kind, text = stored.TYPE_NUMBERS[body["type"]], body.get("schema") or ""
        definition = _joined(json.loads(text)) if body["type"] == "KEY_VALUE" else text.encode()
        pairs = [pb.Property(name=name, value=value) for name, value in (body.get("properties") or {}).items()]
    except LookupError, TypeError, ValueError, AttributeError, RecursionError:
        raise HttpProblem(
            f"the body needs the text `schema`, texts in `properties`, and a `type`: {', '.join(stored.TYPE_NUMBERS)}",
            HTTPStatus.BAD_REQUEST,
        ) from None
    return pb.Schema(type=kind, name="", definition=definition, properties=pairs)


def _joined(pair: dict[str, object]) -> bytes:
    """Reverses `_pair`."""
    halves = [
        json.dumps(pair[name], separators=(",", ":")).encode() if pair[name] else b"" for name in ("key", "value")
    ]
    return b"".join(len(half).to_bytes(4) + half for half in halves)


def _shown(number: int, record: SchemaRecord) -> dict[str, Any]:
    schema = stored.from_record(record)
    kind = stored.TYPE_NAMES[schema.type]
    try:
        data = _pair(schema) if kind == "KEY_VALUE" else schema.definition.decode()
    except ValueError, RecursionError:
        raise HttpProblem("the schema cannot be shown as text: read it through a pulsar:// address") from None
    return {"version": number - 1, "type": kind, "data": data, "properties": stored.properties_of(schema)}


def _pair(schema: pb.Schema) -> str:
    """Converts the definitions of a key and a value to a JSON object."""
    parts = {name: json.loads(half.definition or b'""') for name, half in stored.halves(schema).items()}
    return json.dumps(parts, separators=(",", ":"))
