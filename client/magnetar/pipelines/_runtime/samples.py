"""Fetches the schema and the first rows of a topic, from which its columns are inferred."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from magnetar.client import Client, InvalidArgument, MagnetarError, Schema, SchemaMismatch, TopicNotFound
from magnetar.client._tooling.annotations import annotations_of
from magnetar.client._tooling.schemas import JsonValues, newest_schema
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.topic_schema import TopicSchema
from magnetar.pipelines._model.value_types import arrow_type
from magnetar.pipelines._runtime.rows import first_rows


class TopicSample(NamedTuple):
    """The first rows of a topic, and the columns of its registered schema (empty if it has no schema)."""

    rows: Sequence[InputRow]
    registered: TopicSchema


async def sample_of(client: Client, topic: str) -> TopicSample:
    """Samples a topic. Its schema is used if messages were written with one, or if it has no messages yet.

    Raises:
        TopicNotFound: The topic does not exist.
    """
    rows = await first_rows(client, topic)
    full = [row for row in rows if row.payload]
    has_schema = not full or any(row.sent is not None for row in full)
    return TopicSample(rows, await (registered_columns if has_schema else result_types)(client, topic))


async def sample_if_exists(client: Client, topic: str) -> TopicSample:
    """Like `sample_of`, but treats a topic that does not exist as an empty topic."""
    try:
        return await sample_of(client, topic)
    except TopicNotFound:
        return TopicSample([], await registered_columns(client, topic))


async def registered_columns(client: Client, topic: str) -> TopicSchema:
    """Returns the columns of the topic's newest schema."""
    newest = await newest_schema(client, topic)
    if newest is None:
        return await result_types(client, topic)
    found = columns_in(*newest)
    return replace(found, accepts=_validator(*newest)) if newest[0].type == "JSON" else found


async def result_types(client: Client, topic: str) -> TopicSchema:
    """Returns what is known about the messages without a schema: the types that their writers have recorded."""
    found, recorded = {}, await annotations_of(client, topic)
    for name, type in recorded.types.items():
        from magnetar.pipelines._model.columns import check_type  # Functions start faster without DuckDB.

        with suppress(InvalidArgument):
            found[name] = arrow_type(check_type(name, type))
    return TopicSchema(results=found, has_decimals=recorded.has_decimals)


def _validator(schema: Schema, named: Mapping[str, Schema]) -> Callable[[object], bool]:
    """Returns a test for the rows of a JSON Schema. If the schema cannot be evaluated, every row counts as valid."""
    values = cache(lambda: JsonValues(schema, named))

    def accepts(row: object) -> bool:
        try:
            values().encoded(row)
        except MagnetarError as error:
            return not isinstance(error, SchemaMismatch)
        return True

    return accepts
