"""Converts messages to input rows."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any

from magnetar.client import EARLIEST, LATEST, Client, Message, Reader, Schema, SchemaMismatch
from magnetar.client._tooling.consumers import first_published_us
from magnetar.client._tooling.messages import columns_of, run_at
from magnetar.client._tooling.schemas import value_as_json
from magnetar.client.schema import PREFIX_BYTES, schema_id_of
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._runtime.debezium_history import NOTICE
from magnetar.pipelines.pipeline import SAMPLE_ROWS


def row_of(message: Message, *, is_new: bool = True) -> InputRow:
    """Converts a message to the row that a step reads."""
    batch, index = message.batch, message.index
    times = batch.event_time_column
    sent = message.payload if schema_id_of(message.payload) else None
    payload = message.payload if sent is None else _json_of(message)
    value = message.value if sent is not None and payload != sent else None
    return InputRow(
        payload, message.key, times[index] if times else None, "", message.properties, batch.publish_time_us,
        batch.shard, batch.offsets[index], is_new, sent, batch.topic, value if isinstance(value, dict) else None,
    )  # fmt: skip


def _json_of(message: Message) -> bytes:
    """Returns a message with a schema as JSON. JSON text is kept, because decoding it rounds long numbers."""
    if message.payload.startswith(b"{", PREFIX_BYTES):
        with suppress(SchemaMismatch, ValueError, RecursionError):
            if json.loads((data := message.payload[PREFIX_BYTES:]).decode()) == message.value:
                return data
    return value_as_json(message)


SAMPLE_BYTES = 32 << 20
"""Size limit of the sample from which columns are inferred, even if it has fewer than `SAMPLE_ROWS` rows."""


class ReceivedRows(RowGroup):
    """Messages of one topic. They are converted to rows on demand, because most are used only in columnar form."""

    def __init__(self, *, orders_partitions: bool = False) -> None:
        super().__init__()
        self._orders_partitions = orders_partitions
        self._messages: list[Message] = []

    def add(self, messages: Sequence[Message], old: int) -> None:
        """Adds a run of `by_batch`. The first `old` of its messages were processed by an earlier run."""
        columns, count = columns_of(messages), len(messages)
        self._messages += messages
        self.payloads += columns.payloads
        self.shards += repeat(columns.shard, count)
        self.offsets += columns.offsets
        self.publish_times_us += columns.publish_times_us
        self.event_times_us += columns.event_times_us or repeat(None, count)
        self.is_new += repeat(False, old)
        self.is_new += repeat(True, count - old)

    def key(self, index: int) -> str | bytes | None:
        return self._messages[index].key

    def _row(self, index: int) -> InputRow:
        message = self._messages[index]
        row = row_of(message, is_new=self.is_new[index])
        return row._replace(first_published_us=first_published_us(message.batch)) if self._orders_partitions else row


def by_batch(messages: Sequence[Message], *, joins_singles: bool = False) -> Iterator[Sequence[Message]]:
    """Divides messages into runs that each belong to one batch, as `run_at` does."""
    at = 0
    while at < len(messages):
        yield (some := run_at(messages, at, joins_singles=joins_singles))
        at += len(some)


async def first_rows(client: Client, topic: str, count: int = SAMPLE_ROWS) -> list[InputRow]:
    """Reads the first stored rows of a topic, from which its columns are inferred."""
    return await _sample(client.reader(topic, start=EARLIEST, stop=LATEST, schema=Schema.any()), count)


async def newest_rows(client: Client, topic: str, first: Sequence[InputRow], count: int) -> list[InputRow]:
    """Reads about `count` of the newest rows, in equal parts from the open shards, except for those in `first`."""
    read_to = {row.shard: row.offset + 1 for row in first}
    unread = {
        one.shard: offsets
        for one in (await client.admin.topics.describe(topic)).shards
        if one.state == "OPEN" and (offsets := range(max(one.start_offset, read_to.get(one.shard, 0)), one.end_offset))
    }
    if not unread:
        return []
    part = max(count // len(unread), 1)
    starts = {shard: offsets[-part:].start for shard, offsets in unread.items()}
    reader = client.reader(topic, start=starts, stop=LATEST, shards=starts, schema=Schema.any())
    return await _sample(reader, 2 * part * len(starts))  # More messages may have arrived in the meantime.


async def _sample(reader: Reader[Any], count: int) -> list[InputRow]:
    found: list[InputRow] = []
    size = 0
    async with reader:
        async for message in reader:
            if not message.payload and NOTICE in message.properties:
                continue  # Debezium's heartbeats would fill the sample of a table that was idle.
            found.append(row_of(message))
            size += len(message.payload)
            if len(found) == count or size >= SAMPLE_BYTES:
                break
    return found
