"""Follows the schemas of the input topics while a pipeline runs."""

from collections.abc import Iterator, Sequence

from magnetar.client import Client, InvalidArgument, Message
from magnetar.client._tooling.messages import columns_of
from magnetar.client.schema import schema_id_of
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._model.topic_schema import TopicSchema
from magnetar.pipelines._runtime.compacted_topics import is_table
from magnetar.pipelines._runtime.rows import by_batch
from magnetar.pipelines.pipeline import Pipeline

IDS_MAX = 10_000
"""Number of schema ids that are remembered. A forgotten id only causes another request."""


class TopicSchemas:
    """Fetches the newest schema of a topic whenever its messages show a schema id for the first time."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._seen: set[tuple[str, int]] = set()
        self._mirrored: set[str] = set()

    def changed(self, messages: Sequence[Message]) -> list[str]:
        """Returns the topics in which these messages show a new schema id."""
        found = set(_schema_ids(messages))
        new = found - self._seen
        self._seen = (self._seen if len(self._seen) < IDS_MAX else set()) | new
        for topic in self._mirrored.intersection(topic for topic, _ in new):
            # A table can return to an earlier definition, whose id must then count as new again.
            self._seen = {one for one in self._seen if one[0] != topic}
            self._seen |= ids if len(ids := {one for one in found if one[0] == topic}) == 1 else set()
        return sorted({topic for topic, _ in new})

    async def newest(self, topic: str) -> TopicSchema:
        """Fetches the newest schema of a topic."""
        from magnetar.pipelines._runtime.samples import registered_columns

        schema = await registered_columns(self._client, topic)
        if schema.shape.source_type == TABLE and topic not in self._mirrored:
            self._mirrored.add(topic)
            self._seen = {one for one in self._seen if one[0] != topic}
        return schema


async def check_mirrored(client: Client, pipeline: Pipeline) -> None:
    """Raises InvalidArgument if a dotted name in a query refers to an undeclared topic that is no table.

    Such a topic may hold events, of which a table would keep only the last one of each key.
    """
    for topic in sorted(pipeline._mirrored.intersection(pipeline.topics) - {*pipeline._own_topics}):
        if (await TopicSchemas(client).newest(topic)).shape.source_type != TABLE and not await is_table(client, topic):
            raise InvalidArgument(
                "a name with dots means a mirrored table, but no mirror writes to this topic: declare it with table(), "
                f"or with stream() and a name= for the query (topic=`{topic}`)"
            )


def _schema_ids(messages: Sequence[Message]) -> Iterator[tuple[str, int]]:
    for some in by_batch(messages, joins_singles=True):
        payloads = columns_of(some).payloads
        if min(payloads) < b"\x01":  # A payload with a schema begins with a zero byte.
            yield from ((some[0].topic, id) for id in set(map(schema_id_of, payloads)) if id)
