"""The routes that read the schemas of a topic."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any

from magnetar.metadata.model.schema_records import SchemaRecord
from magnetar.pulsar.admin.call import Call, HttpProblem
from magnetar.pulsar.schemas import stored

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


def _shown(number: int, record: SchemaRecord) -> dict[str, Any]:
    schema = stored.from_record(record)
    kind = stored.TYPE_NAMES[schema.type]
    try:
        data = _pair(schema.definition) if kind == "KEY_VALUE" else schema.definition.decode()
    except (ValueError, RecursionError):
        raise HttpProblem("the schema cannot be shown as text: read it through a pulsar:// address") from None
    return {"version": number - 1, "type": kind, "data": data, "properties": stored.properties_of(schema)}


def _pair(definition: bytes) -> str:
    """Converts the definitions of a key and a value, each after its length in four bytes, to a JSON object."""
    parts = {}
    for name in ("key", "value"):
        end = 4 + max(int.from_bytes(definition[:4], signed=True), 0)
        parts[name], definition = json.loads(definition[4:end] or b'""'), definition[end:]
    return json.dumps(parts, separators=(",", ":"))
