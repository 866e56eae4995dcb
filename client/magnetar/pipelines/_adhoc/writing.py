"""Publishes the rows of a data frame, as JSON with a registered schema that keeps the types of the columns."""

import json
import warnings
from contextlib import suppress
from operator import add
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from magnetar.client import Client, InvalidArgument, MagnetarError, Schema, SchemaMismatch, TopicNotFound
from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client._tooling.producers import validate
from magnetar.client._tooling.schemas import VALUE_SUFFIX
from magnetar.client._tooling.values import full_topic
from magnetar.client.schema import prefix_of
from magnetar.pipelines._adhoc.clients import blocking_client
from magnetar.pipelines._adhoc.frame_input import arrow_table, loses_labels
from magnetar.pipelines._adhoc.frames import (
    appended,
    guarded_columns,
    json_schema,
    original_schema,
    plain_table,
    retyped_columns,
    stored_schema,
)
from magnetar.pipelines._adhoc.json_rows import json_rows, message_keys

if TYPE_CHECKING:
    from magnetar.client import SubjectDescription, sync
    from magnetar.client.app import SharedClient

BATCH_ROWS = 4096
REGISTRATIONS_MAX = 4

type _Messages = tuple[list[bytes], list[bytes] | None]
"""The payloads of some rows without their prefix, and their keys."""


def write_table(
    topic: str, table: Any, *, key: str | None = None, client: "sync.Client | SharedClient | None" = None
) -> int:
    """Publishes each row of a table as a message, so that `read_table` returns an equal table.

    The types of the columns are registered as the topic's schema. A topic that already has messages without a schema
    gets plain JSON instead, whose types are inferred. Rows keep their order within each shard. A table that follows
    earlier ones takes their types where its values allow that.

    Example:
        write_table("flights", frame, key="flight")

    Args:
        topic: The topic, which is created if it does not exist.
        table: A pandas or Polars data frame, or anything else that pyarrow can convert to a table. In a pandas frame,
            NaN and NaT stand for null, and an index is published only if it has a name.
        key: The column whose values become the message keys.
        client: See `read_table`.

    Returns:
        The number of rows, all of which are stored.

    Raises:
        InvalidArgument: A column cannot be published without changing one of its values or those of earlier rows, or a
            key is null. Nothing was sent.
        MessageTooLarge: A row is too large. Nothing was sent.
        MagnetarError: The columns do not fit the topic's schema, or a row was not stored. Earlier rows may be stored.
    """
    topic, original = full_topic(topic), arrow_table(table)
    plain = plain_table(original)
    if key is not None and key not in plain.column_names:
        raise InvalidArgument(f"key must name a column: use one of {', '.join(plain.column_names)} (key=`{key}`)")
    if key is not None and plain[key].null_count:
        raise InvalidArgument(f"the key column has nulls: fill them, or leave out key= (key=`{key}`)")
    if loses_labels(table):
        warnings.warn("the index is not published, because it has no name: name it with rename_axis()", stacklevel=2)
    messages = _messages(plain, key)
    with blocking_client(client) as opened:
        portal, own = portal_of(opened), asyncio_client_of(opened)
        prefix, typed = portal.run(_register(own, topic, plain, original_schema(original), key))
        messages = messages if typed is plain or typed.equals(plain) else _messages(typed, key)
        portal.run(_validate(own, topic, prefix, messages))
        with opened.producer(topic) as producer:
            for payloads, keys in messages:
                producer.send_many([prefix + payload for payload in payloads], keys)
    return len(plain)


def _messages(table: pa.Table, key: str | None) -> list[_Messages]:
    """Converts all rows at once, so that none is sent if one is refused. Raises InvalidArgument."""
    messages: list[_Messages] = []
    for start in range(0, len(table), BATCH_ROWS):
        payloads, keys = list[bytes](), list[bytes]()
        for batch in table.slice(start, min(BATCH_ROWS, len(table) - start)).combine_chunks().to_batches():
            payloads += json_rows(batch)
            keys += [] if key is None else message_keys(batch[key])
        messages.append((payloads, keys or None))
    return messages


async def _validate(client: Client, topic: str, prefix: bytes, messages: list[_Messages]) -> None:
    """Raises the error with which the producer would refuse a message.

    Either all messages have a key or none has, so only their sizes differ, and the largest decides.
    """
    async with client.producer(topic) as producer:
        for payloads, keys in messages:
            sizes = list(map(add, map(len, payloads), map(len, keys)) if keys else map(len, payloads))
            largest = sizes.index(max(sizes))
            row = prefix + payloads[largest], keys[largest] if keys else None, None, None, None, None
            await validate(producer, [row], is_scheduled=False)


async def _register(
    client: Client, topic: str, table: pa.Table, original: pa.Schema, key: str | None
) -> tuple[bytes, pa.Table]:
    """Registers the schema, unless that would change how the stored messages are read.

    If the registry refuses it, another call may have registered a schema meanwhile, so the table takes those types.

    Returns:
        The prefix of the payloads, and the plain table in the registered types.
    """
    refusal = None
    for _ in range(REGISTRATIONS_MAX):
        has_messages = await _has_messages(client, topic)  # First, because a schema is registered before its messages.
        newest = await _newest(client, topic)
        former = None if newest is None else stored_schema(newest.schema)
        if newest is None and has_messages:
            return b"", table
        typed, schema, guarded = table, original, set(original.names if newest is None else ())
        if former is not None:
            guarded = set(original.names) - set(former.names)
            if has_messages or refusal is not None:
                try:
                    typed, schema = appended(table, original, former)
                    if key in retyped_columns(schema, former) and former.field(key).type != pa.null():
                        raise InvalidArgument(
                            f"the key column {key} needs another type, in which earlier keys would not match: cast it "
                            f"to {former.field(key).type}, or write to a new topic"
                        )
                except InvalidArgument:
                    if has_messages:
                        raise
                    break
            else:
                guarded |= retyped_columns(original, former)
        guarded |= set() if newest is None else guarded_columns(schema, newest.schema)
        replaced = None if has_messages else newest
        try:
            return await _prefix(client, topic, json_schema(schema, guarded), replaced), typed
        except MagnetarError as error:
            error.args = (f"the columns of the table cannot become the schema of {topic}: {error}",)
            if not isinstance(error, SchemaMismatch):
                raise
            refusal = error
    assert refusal is not None
    raise refusal


async def _newest(client: Client, topic: str) -> SubjectDescription | None:
    with suppress(InvalidArgument):
        return await client.admin.schemas.describe(topic + VALUE_SUFFIX)
    return None


async def _prefix(client: Client, topic: str, schema: dict[str, Any], replaced: SubjectDescription | None) -> bytes:
    """Registers a schema so that it is not older than `replaced`, and returns the prefix of the payloads."""
    subject = topic + VALUE_SUFFIX
    registered = await client.admin.schemas.register(subject, Schema.json(json.dumps(schema)))
    if replaced is not None and registered.version < replaced.version:
        # A schema keeps the version that it had before its topic was deleted, but readers apply the newest.
        renewed = {**schema, "$comment": f"Follows version {replaced.version}"}
        registered = await client.admin.schemas.register(subject, Schema.json(json.dumps(renewed)))
    return prefix_of(registered.id)


async def _has_messages(client: Client, topic: str) -> bool:
    with suppress(TopicNotFound):
        return any(shard.end_offset for shard in (await client.admin.topics.describe(topic)).shards)
    return False
