"""Describes a topic for Spark and Flink: its name on the Kafka port, its schemas and its columns."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from magnetar.client import Client, InvalidArgument, Schema
from magnetar.client._tooling.admin import is_compacted
from magnetar.client._tooling.annotations import annotations_of
from magnetar.client._tooling.schemas import VALUE_SUFFIX, schemas_by_id
from magnetar.client._tooling.values import full_topic
from magnetar.client.schema import schema_id_of
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_values import DELETIONS
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.value_types import is_plain
from magnetar.pipelines._runtime.rows import first_rows, newest_rows
from magnetar.pipelines._runtime.samples import result_types
from magnetar.pipelines._tools.engine_columns import columns_of

INSPECTED_ROWS = 50_000
"""A job cannot widen a column while it runs, so more rows are inspected than for a pipeline."""
NEWEST_ROWS = 10_000
"""The newest rows have the fields that were added after the first rows, so that a restarted job gets them."""


class EngineTopic(NamedTuple):
    """What another engine needs to read a topic.

    Attributes:
        name: The name that Kafka clients use.
        rows: The first and the newest rows, without deletions.
        schemas: The schemas of the messages by id, each with the schemas that it refers to. The newest is last. This is
            empty for plain JSON.
    """

    name: str
    columns: TopicColumns
    rows: Sequence[InputRow] = ()
    schemas: Mapping[int, tuple[Schema, Mapping[str, Schema]]] = {}
    is_table: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether all types are inferred from plain JSON, so that an engine's own parser can read the values."""
        recorded = self.columns.schema
        types = (self.columns.inferred if recorded.has_decimals else recorded.results).values()
        return not self.schemas and not self.columns.fixed and all(map(is_plain, types))


async def describe_topic(client: Client, topic: str, declared: Mapping[str, str] | None = None) -> EngineTopic:
    """Describes a topic with these declared column types. Raises InvalidArgument or TopicNotFound."""
    registered = await _schema_ids(client, topic := full_topic(topic))
    first = await first_rows(client, topic, INSPECTED_ROWS)
    last = await newest_rows(client, topic, first, min(NEWEST_ROWS, len(first)))  # Large rows make `first` shorter.
    rows = [row for row in (*first, *last) if row.payload not in DELETIONS]
    used = {schema_id_of(row.sent) for row in rows if row.sent is not None}
    ids = [*sorted(used - {*registered}), *registered] if used or not rows else []
    found = await schemas_by_id(client, ids)
    schemas = {id: found[id] for id in ids if id in found}
    newest = columns_in(*[*schemas.values()][-1]) if schemas else await result_types(client, topic)
    columns = columns_of(topic, rows, newest, declared)
    is_table = await is_compacted(client, topic) or (await annotations_of(client, topic)).is_table
    return EngineTopic(topic.rpartition("/")[2], columns, rows, schemas, is_table)


async def _schema_ids(client: Client, topic: str) -> list[int]:
    """Returns the ids of a topic's schemas. Raises InvalidArgument if the Kafka port does not serve the topic.

    Only an operator may read a broker's settings. However, every broker names a subject without its namespace exactly
    if that is the `kafka_namespace`, even when it reports that the subject does not exist.
    """
    subject, schemas = topic + VALUE_SUFFIX, client.admin.schemas
    short = subject.rpartition("/")[2]
    try:
        found = await schemas.describe(subject)
    except InvalidArgument as error:
        if f"`{short}`" in str(error):
            return []
        if f"`{subject}`" not in str(error):
            raise
    else:
        if found.subject == short:
            return [(await schemas.describe(subject, version)).id for version in sorted(found.versions)]
    raise InvalidArgument(
        "Spark and Flink read through the Kafka port, which does not serve this namespace: copy the topic to the "
        f"brokers' kafka_namespace with a pipeline, or change that setting (topic=`{topic}`)"
    )
