"""Converts payloads that have a schema to JSON, so that HTTP callers need neither the registry nor a decoder.

A message is delivered even if its schema cannot be read. It then has no value, and its payload is unchanged.
"""

import asyncio
import json
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, NoReturn

from magnetar.client import MagnetarError, Message, Schema
from magnetar.client._tooling.schemas import AnyValues, WriterSchema, as_json, schemas_by_id
from magnetar.client.schema import PREFIX_BYTES, schema_id_of
from magnetar.gateway.core.callers import Callers

SCHEMAS_MAX = 1000
LOOKUP_IDS_MAX = 100
"""The most schemas that one response looks up. Binary payloads can seem to begin with any id."""

LOOKUP_S = 2.0
KNOWN_S = 300.0
"""How long a caller may use a schema before the brokers check its permission again."""

UNKNOWN_S = 1.0
VALUES_BYTES_MAX = 64 << 20
"""The size of the values in one response, after which the remaining messages get none."""

_ANY = AnyValues(Schema.any())


class _Known(NamedTuple):
    writer: WriterSchema | None
    until_s: float


class JsonValues:
    """Decodes payloads, and caches the schemas that each caller has been allowed to read."""

    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._known: OrderedDict[tuple[str, int], _Known] = OrderedDict()

    async def of(self, token: str, messages: Sequence[Message]) -> list[str | None]:
        """Returns the value of each message as one line of valid JSON, or None if it has no readable schema."""
        ids = [schema_id_of(message.payload) for message in messages]
        values: list[str | None] = [None] * len(ids)
        if any(ids):
            writers, size_bytes = await self._writers(token, list(dict.fromkeys(filter(None, ids)))), 0
            for index, schema_id in enumerate(ids):
                if (writer := writers.get(schema_id)) is not None and size_bytes < VALUES_BYTES_MAX:
                    value = values[index] = _json_of(writer, messages[index].payload[PREFIX_BYTES:])
                    size_bytes += len(value or "")
        return values

    async def _writers(self, token: str, ids: Sequence[int]) -> dict[int, WriterSchema | None]:
        now_s = asyncio.get_running_loop().time()
        cached = {one: known for one in ids if (known := self._known.get((token, one))) is not None}
        writers = {one: known.writer for one, known in cached.items()}
        if wanted := [one for one in ids if one not in cached or cached[one].until_s <= now_s][:LOOKUP_IDS_MAX]:
            with suppress(MagnetarError, TimeoutError):  # Schemas never change, so the cached ones remain correct.
                async with asyncio.timeout(LOOKUP_S), self._callers.client(token) as client:
                    found = await schemas_by_id(client, wanted)
                writers |= {one: WriterSchema(*found[one]) if one in found else None for one in wanted}
            now_s = asyncio.get_running_loop().time()
            for one in wanted:
                writer = writers.get(one)
                self._known[token, one] = _Known(writer, now_s + (UNKNOWN_S if writer is None else KNOWN_S))
                self._known.move_to_end((token, one), last=writer is not None)
            while len(self._known) > SCHEMAS_MAX:
                self._known.popitem(last=False)
        return writers


def _json_of(writer: WriterSchema, data: bytes) -> str | None:
    """Returns None if the data does not fit its schema, or if JSON cannot represent it. JSON keeps its own digits."""
    try:
        text = (data if writer.type == "JSON" else as_json(_ANY.decoded(writer, data))).decode()
        json.loads(text, parse_constant=_reject_constant)
    except MagnetarError, ValueError, TypeError, RecursionError:
        return None
    return text.replace("\r", "").replace("\n", "")  # In valid JSON, these characters are only whitespace.


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}")
