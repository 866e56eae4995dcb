"""Publishes the rows of a data frame, as JSON with a registered schema that keeps the types of the columns."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from magnetar.client import Client, InvalidArgument, MagnetarError, QueueFull, Schema, TopicNotFound
from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client._tooling.schemas import VALUE_SUFFIX, newest_schema
from magnetar.client._tooling.values import full_topic
from magnetar.client.schema import prefix_of
from magnetar.pipelines._adhoc.clients import blocking_client
from magnetar.pipelines._adhoc.frames import arrow_table, json_rows, json_schema, plain_table
from magnetar.pipelines._model.json_values import json_text, key_text

if TYPE_CHECKING:
    from magnetar.client import sync
    from magnetar.client.app import SharedClient

BATCH_ROWS = 4096


def write_table(
    topic: str, table: Any, *, key: str | None = None, client: sync.Client | SharedClient | None = None
) -> int:
    """Publishes each row of a table as a message, so that `read_table` returns an equal table.

    The types of the columns are registered as the topic's schema. A topic that already has messages without a schema
    gets plain JSON instead, whose types are inferred. Rows keep their order within each shard.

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
        InvalidArgument: A column cannot be published without changing a value, or a key is null. Nothing was sent.
        MagnetarError: The columns do not fit the topic's schema, or a row was not stored. Earlier rows may be stored.
    """
    topic, original = full_topic(topic), arrow_table(table)
    plain = plain_table(original)
    if key is not None and key not in plain.column_names:
        raise InvalidArgument(f"key must name a column: use one of {', '.join(plain.column_names)} (key=`{key}`)")
    if key is not None and plain[key].null_count:
        raise InvalidArgument(f"the key column has nulls: fill them, or leave out key= (key=`{key}`)")
    schema = json.dumps(json_schema(plain.schema, original.schema))
    with blocking_client(client) as opened:
        prefix = portal_of(opened).run(_prefix(asyncio_client_of(opened), topic, schema))
        with opened.producer(topic) as producer:
            for batch in plain.to_batches(BATCH_ROWS):
                for row in json_rows(batch):
                    payload, own = prefix + json_text(row).encode(), None if key is None else key_text(row[key])
                    try:
                        producer.send_nowait(payload, key=own)
                    except QueueFull:
                        producer.flush()
                        producer.send_nowait(payload, key=own)
                producer.flush()
    return len(plain)


async def _prefix(client: Client, topic: str, schema: str) -> bytes:
    """Registers the schema, unless that would change how the stored messages are read."""
    if await newest_schema(client, topic) is None:
        with suppress(TopicNotFound):
            if any(shard.end_offset for shard in (await client.admin.topics.describe(topic)).shards):
                return b""
    try:
        return prefix_of((await client.admin.schemas.register(topic + VALUE_SUFFIX, Schema.json(schema))).id)
    except MagnetarError as error:
        error.args = (f"the columns of the table cannot become the schema of {topic}: {error}",)
        raise
