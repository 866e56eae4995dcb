"""Tells the readers of a result topic what its plain JSON does not show: exact types, and whether it is a table.

Both are annotations of a JSON Schema that allows any row, so each version is compatible with the earlier ones. Its
subject is the name of the topic, which has the topic's permissions. Under `TOPIC-value`, other programs would expect a
schema id in each payload, and producers with their own schemas would be refused.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from magnetar.client import Client, InvalidArgument, NotAuthorized, Schema
from magnetar.pipelines._model.value_types import BIGINT, BOOLEAN, DOUBLE, JSON, NULL, VARCHAR, ValueType, type_name

TYPES, IS_TABLE = "resultTypes", "resultsAreTable"


def _subject(topic: str) -> str:
    return f"{topic}-key" if topic.endswith(("-value", "-key")) else topic  # These endings would name another topic.


async def _newest(client: Client, topic: str) -> tuple[int, dict[str, Any] | None]:
    """Returns the subject's version and annotations. They are None if another program uses the subject."""
    with suppress(InvalidArgument, NotAuthorized):
        found = await client.admin.schemas.describe(_subject(topic))
        document = json.loads(found.schema.text) if found.schema.type == "JSON" else None
        return found.version, document if isinstance(document, dict) and TYPES in document else None
    return 0, {}


async def described_results(client: Client, topic: str) -> dict[str, Any]:
    """Returns the annotations that pipelines have registered for a topic, if any."""
    return (await _newest(client, topic))[1] or {}


async def describe_results(client: Client, topic: str, types: Mapping[str, ValueType], *, is_table: bool) -> None:
    """Registers the annotations if they have changed. Raises the errors of the registry."""
    version, former = await _newest(client, topic)
    if former is None:
        raise InvalidArgument(f"another schema has the subject {_subject(topic)}")
    names = {name: type for name, type in former.get(TYPES, {}).items() if types.get(name, NULL) == NULL}
    names |= {name: type_name(type) for name, type in types.items() if not _is_inferred(type)}
    if (names, is_table) != (former.get(TYPES, {}), former.get(IS_TABLE, False)):
        # Without the comment, a return to earlier types would find their old version, but readers use the newest.
        document = {"$comment": f"Follows version {version}", TYPES: names, IS_TABLE: is_table}
        await client.admin.schemas.register(_subject(topic), Schema.json(json.dumps(document)))


def _is_inferred(type: ValueType) -> bool:
    parts = [type.field(at).type for at in range(type.num_fields)]
    return all(map(_is_inferred, parts)) if parts else type in (NULL, BOOLEAN, BIGINT, DOUBLE, VARCHAR, JSON)
