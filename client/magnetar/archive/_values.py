"""Decodes payloads with a topic's archived schemas, into the types that pipelines use."""

from collections.abc import Sequence
from functools import partial

import pyarrow as pa

from magnetar.client._tooling.schemas import WriterSchema, decoded_payload, values_of, with_references
from magnetar.client.errors import InvalidArgument, SchemaMismatch
from magnetar.client.message import Message, unpickled
from magnetar.client.schema import Schema
from magnetar.pipelines._model.columns import INDEX, TopicColumns, to_rows
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.value_types import arrow_type
from magnetar.pipelines._runtime.rows import row_of
from magnetar.tier.discovery import subject_form
from magnetar.v1 import schemas_pb2
from magnetar.v1.tier_pb2 import ArchiveDescription
from magnetar.wire.entry import EntryBatch


class ValueColumn:
    """Builds the column `value`, which has the fields of all versions of the topic's value schema."""

    def __init__(self, description: ArchiveDescription) -> None:
        self._topic = description.topic.topic
        schemas = with_references({id: _compiled(schema) for id, schema in description.schemas.items()}, {})
        writers = {schema_id: WriterSchema(*schema) for schema_id, schema in schemas.items()}
        self._decode = partial(decoded_payload, values_of(Schema.any()), writers)
        self._columns = TopicColumns({})
        for version in sorted(description.versions, key=lambda version: version.version):
            if subject_form(version.subject, self._topic) == "{}-value" and version.schema_id in schemas:
                self._columns = self._columns.with_schema(columns_in(*schemas[version.schema_id]))
        if not self._columns.types:
            raise InvalidArgument(
                f"the topic has no archived schema with fields: read `payload` instead (topic=`{self._topic}`)"
            )
        types = {name: arrow_type(type) for name, type in self._columns.types.items()}
        self.field = pa.field("value", pa.struct(types))

    def of(self, shard_id: int, batches: Sequence[EntryBatch], offsets: Sequence[int]) -> pa.Array:
        """Returns the values of the batches' messages, with null for each tombstone. Raises SchemaMismatch."""
        messages: list[Message] = []
        for stored in batches:
            batch = unpickled(self._topic, shard_id, bytes(stored.batch), 0, 0, stored.selection, None)
            batch.decode = self._decode
            messages += batch
        table, failures = to_rows(self._columns, list(map(row_of, messages)), stored=True)
        if failures:
            index, reason = failures[0]
            raise SchemaMismatch(
                f"{reason}: read the column `payload` instead (shard=`{shard_id}` offset=`{offsets[index]}`)"
            )
        fields = [table[name].combine_chunks() for name in self._columns.types]
        values = pa.StructArray.from_arrays(fields, fields=list(self.field.type))
        rows = {index: row for row, index in enumerate(table[INDEX].to_pylist())}
        return values.take(pa.array(map(rows.get, range(len(offsets))), pa.int64()))


def _compiled(schema: schemas_pb2.Schema) -> schemas_pb2.Schema:
    """Omits the text of a Protobuf schema that has a descriptor, so that reading it needs no compiler."""
    if not schema.file_descriptor:
        return schema
    return schemas_pb2.Schema(type=schema.type, references=schema.references, file_descriptor=schema.file_descriptor)
