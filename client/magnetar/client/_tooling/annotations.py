"""Tells the readers of a topic what its plain JSON does not show: exact types, and whether it is a table.

Pipelines annotate their results, and `magnetar produce` the numbers of CSV files. The annotations are keywords of a
JSON Schema that allows any row, so each version is compatible with the earlier ones. Its subject is the name of the
topic, which has the topic's permissions. Under `TOPIC-value`, other programs would expect a schema id in each payload,
and producers with their own schemas would be refused.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from magnetar.client.client import Client
from magnetar.client.errors import InvalidArgument, NotAuthorized
from magnetar.client.schema import Schema

_KEYWORDS = {"types": "resultTypes", "is_table": "resultsAreTable", "has_decimals": "fractionsAreDecimals"}


class Annotations(NamedTuple):
    """What is known about the messages without a schema.

    Attributes:
        types: DuckDB's types by column name, for the columns that readers should not infer.
        has_decimals: Whether a fraction in any other column is a decimal instead of a float.
    """

    types: Mapping[str, str] = {}
    is_table: bool = False
    has_decimals: bool = False


def _subject(topic: str) -> str:
    return f"{topic}-key" if topic.endswith(("-value", "-key")) else topic  # These endings would name another topic.


async def _newest(client: Client, topic: str) -> tuple[int, Annotations | None]:
    """Returns the subject's version and annotations. They are None if another program uses the subject."""
    with suppress(InvalidArgument, NotAuthorized):
        found = await client.admin.schemas.describe(_subject(topic))
        document = json.loads(found.schema.text) if found.schema.type == "JSON" else None
        if not isinstance(document, dict) or _KEYWORDS["types"] not in document:
            return found.version, None
        return found.version, Annotations(**{name: document[key] for name, key in _KEYWORDS.items() if key in document})
    return 0, Annotations()


async def annotations_of(client: Client, topic: str) -> Annotations:
    """Returns the annotations of a topic, which are empty if it has none."""
    return (await _newest(client, topic))[1] or Annotations()


async def annotate(client: Client, topic: str, types: Mapping[str, str | None], **flags: Any) -> None:
    """Changes these annotations and keeps the others. None removes a type. Raises the errors of the registry."""
    version, former = await _newest(client, topic)
    if former is None:
        raise InvalidArgument(f"another schema has the subject {_subject(topic)}")
    new = former._replace(types={name: type for name, type in {**former.types, **types}.items() if type}, **flags)
    if new != former:
        # Without the comment, a return to earlier types would find their old version, but readers use the newest.
        document = {"$comment": f"Follows version {version}", **dict(zip(_KEYWORDS.values(), new, strict=True))}
        await client.admin.schemas.register(_subject(topic), Schema.json(json.dumps(document)))
