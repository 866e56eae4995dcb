"""Asks the cluster for what decides about the columns of a topic: its schema and its first rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from magnetar.client import Client
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.value_types import ValueType
from magnetar.pipelines._runtime.rows import first_rows


class TopicSample(NamedTuple):
    """What decides about the columns of a topic. registered: those of its schema; empty: it has none."""

    rows: Sequence[InputRow]
    registered: Mapping[str, ValueType]


async def sample_of(client: Client, topic: str) -> TopicSample:
    """A schema counts if messages were written with it, or if there is none yet. Raises TopicNotFound."""
    rows = await first_rows(client, topic)
    full = [row for row in rows if row.payload]
    has_schema = not full or any(row.sent is not None for row in full)
    return TopicSample(rows, await registered_columns(client, topic) if has_schema else {})


async def registered_columns(client: Client, topic: str) -> Mapping[str, ValueType]:
    """Name and type of each column that the newest schema of the topic has."""
    newest = await client.admin.schemas._newest_of(topic)
    return {} if newest is None else columns_in(*newest)
