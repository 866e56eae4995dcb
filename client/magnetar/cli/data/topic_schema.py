"""Applies a topic's schema to the messages of `magnetar produce`, or warns that they are sent without it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.output import note
from magnetar.cli.input.rows import Group
from magnetar.cli.input.source import InputFailed

if TYPE_CHECKING:
    from magnetar.client import Client

LOOKUP_S = 2.0
"""How long the command waits to learn whether a warning is needed. Publishing works without the registry."""


async def with_schema(client: Client, topic: str, groups: AsyncIterator[Group]) -> AsyncIterator[Group]:
    """Yields the JSON messages encoded with the topic's newest schema.

    Raises:
        CommandFailed: The topic has no schema.
        InputFailed: A message does not fit the schema. All messages before it have been yielded.
    """
    from magnetar.client import SchemaMismatch
    from magnetar.client._tooling.schemas import json_converter, schemas_by_id
    from magnetar.client.schema import prefix_of

    schema_id = await _newest_schema_id(client, topic)
    if schema_id is None:
        raise CommandFailed(f"{topic} has no schema: register one with `magnetar schemas register {topic}-value FILE`")
    convert = json_converter(*(await schemas_by_id(client, [schema_id]))[schema_id])
    prefix, converted = prefix_of(schema_id), 0
    async for texts, keys in groups:
        payloads: list[bytes] = []
        try:
            for text in texts:
                payloads.append(prefix + convert(text))
        except SchemaMismatch as error:
            if payloads:
                yield payloads, keys and keys[: len(payloads)]
            raise InputFailed(f"message {converted + len(payloads) + 1}: {error}") from None
        converted += len(payloads)
        yield payloads, keys


async def warn_if_schema_is_unused(client: Client, topic: str, first_payload: bytes) -> None:
    """Warns if the topic has a schema and the input is not already encoded with one."""
    from magnetar.client import MagnetarError
    from magnetar.client.schema import schema_id_of

    with suppress(MagnetarError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            if not schema_id_of(first_payload) and await _newest_schema_id(client, topic) is not None:
                note(
                    f"magnetar: warning: {topic} has a schema, and consumers that use it cannot read messages that "
                    "are sent without it: add --schema"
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
