"""Applies a topic's schema to the messages of `magnetar produce`, or refuses messages that lack it.

It also finds and records the types that a topic has for the columns of a CSV file.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.input.errors import MalformedInput
from magnetar.cli.input.numbers import NO_VALUE
from magnetar.cli.input.rows import Group
from magnetar.cli.input.source import InputFailed, Types

if TYPE_CHECKING:
    from magnetar.client import Client, Schema

LOOKUP_S = 2.0
"""How long the command waits to learn whether the topic has a schema. Publishing works without the registry."""
SAMPLE_MESSAGES = 100
_NUMBER_TYPES = ("integer", "number", "int", "long", "float", "double")


async def number_fields(client: Client, topic: str, *, from_schema: bool) -> dict[str, bool]:
    """Returns whether each field is a number, in the topic's schema or in its first messages.

    The result is empty for a new topic, and for a principal that may publish but not read.
    """
    from magnetar.client import LATEST, NotAuthorized, TopicNotFound
    from magnetar.client._tooling.schemas import schemas_by_id

    if from_schema:
        schema_id = await _newest_schema_id(client, topic)
        return {} if schema_id is None else _in_schema((await schemas_by_id(client, [schema_id]))[schema_id][0])
    found, left = dict[str, bool](), SAMPLE_MESSAGES
    with suppress(TopicNotFound, NotAuthorized):
        async with client.reader(topic, stop=LATEST, create=False, prefetch=SAMPLE_MESSAGES) as reader:
            async for message in reader:
                with suppress(ValueError, RecursionError, AttributeError):  # The payload is not a JSON object.
                    for name, value in json.loads(message.payload).items():
                        if type(value) in (int, float) or (type(value) is str and value.lower() not in NO_VALUE - {""}):
                            found.setdefault(name, type(value) is not str)
                if not (left := left - 1):
                    break
    return found


async def recorded_types(client: Client, topic: str, fields: Collection[str]) -> Types:
    """Returns the recorded types. A float type counts only for these fields, since the topic may have been replaced."""
    from magnetar.client._tooling.annotations import annotations_of
    from magnetar.client._tooling.values import full_topic

    types = (await annotations_of(client, full_topic(topic))).types
    return {name: None if type == "DOUBLE" and name not in fields else type for name, type in types.items()}


async def record_types(client: Client, topic: str, types: Types) -> None:
    """Tells queries that the topic's fractions are decimals. Raises CommandFailed if they would read them as floats."""
    from magnetar.client import InvalidArgument, NotAuthorized, OperationRefused, QuotaExceeded, SchemaMismatch
    from magnetar.client._tooling.annotations import annotate
    from magnetar.client._tooling.values import full_topic

    try:
        await annotate(client, full_topic(topic), types, has_decimals=True)
    except (InvalidArgument, NotAuthorized, OperationRefused, QuotaExceeded, SchemaMismatch) as error:
        if name := next((name for name, type in types.items() if type and type.startswith("DECIMAL")), None):
            raise CommandFailed(
                f"cannot record that column {name!r} has decimals, so queries would round them: remove the cause, or "
                f"send the column as text with --text {name!r} ({error})"
            ) from None


def _in_schema(schema: Schema) -> dict[str, bool]:
    """Protobuf's JSON mapping accepts text for each number, so all its fields count as text."""
    if schema.type == "PROTOBUF":
        names = re.findall(r"(\w+)\s*=\s*\d", schema.text)
        return dict.fromkeys([*names, *(re.sub("_(.)", lambda found: found[1].upper(), one) for one in names)], False)
    root = json.loads(schema.text)
    if not isinstance(root, dict):
        return {}
    fields = root.get("properties") or {one["name"]: one for one in root.get("fields", ())}
    return {name: _is_number(one) for name, one in fields.items()}


def _is_number(type: Any) -> bool:
    """Takes a type of Avro or JSON Schema. A type that accepts text, as decimals and times do, is not a number."""
    if isinstance(type, dict):
        is_text = "logicalType" in type or type.get("format") == "decimal"
        return not is_text and _is_number(type.get("type") or type.get("anyOf") or type.get("oneOf"))
    return any(map(_is_number, type)) if isinstance(type, list) else type in _NUMBER_TYPES


async def schema_encoder(client: Client, topic: str) -> Callable[[bytes], bytes]:
    """Returns a function that encodes JSON with the topic's newest schema, or raises MalformedInput.

    Raises:
        CommandFailed: The topic has no schema.
    """
    from magnetar.client import SchemaMismatch
    from magnetar.client._tooling.schemas import json_converter, schemas_by_id
    from magnetar.client.schema import prefix_of

    schema_id = await _newest_schema_id(client, topic)
    if schema_id is None:
        raise CommandFailed(f"{topic} has no schema: register one with `magnetar schemas register {topic}-value FILE`")
    convert = json_converter(*(await schemas_by_id(client, [schema_id]))[schema_id])
    prefix = prefix_of(schema_id)

    def encode(text: bytes) -> bytes:
        try:
            return prefix + convert(text)
        except SchemaMismatch as error:
            raise MalformedInput(str(error)) from None

    return encode


async def encoded(groups: AsyncIterator[Group], encode: Callable[[bytes], bytes]) -> AsyncIterator[Group]:
    """Yields the encoded messages. Raises InputFailed after the last one that fits the schema."""
    converted = 0
    async for texts, keys in groups:
        payloads: list[bytes] = []
        try:
            for text in texts:
                payloads.append(encode(text))
        except MalformedInput as error:
            if payloads:
                yield payloads, keys and keys[: len(payloads)]
            raise InputFailed(f"message {converted + len(payloads) + 1}: {error}") from None
        converted += len(payloads)
        yield payloads, keys


async def check_schema_is_used(client: Client, topic: str, first_payload: bytes) -> None:
    """Raises CommandFailed if the topic has a schema and the input is not already encoded with one."""
    from magnetar.client import MagnetarError
    from magnetar.client.schema import schema_id_of

    schema_id = None
    with suppress(MagnetarError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            schema_id = None if schema_id_of(first_payload) else await _newest_schema_id(client, topic)
    if schema_id is not None:
        raise CommandFailed(
            f"{topic} has a schema, and consumers that use it cannot read messages that are sent without it: "
            "add --schema"
        )


async def _newest_schema_id(client: Client, topic: str) -> int | None:
    from magnetar.client import InvalidArgument
    from magnetar.client._tooling.schemas import VALUE_SUFFIX
    from magnetar.client._tooling.values import full_topic

    subject = f"{full_topic(topic)}{VALUE_SUFFIX}"
    try:
        return (await client.admin.schemas.describe(subject)).id
    except InvalidArgument:
        return None
