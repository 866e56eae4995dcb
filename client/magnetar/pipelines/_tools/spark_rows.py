"""Converts Kafka records to rows in Spark's executors, with the decoders and converters of a local pipeline.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

import pyarrow as pa

from magnetar.client import Schema, SchemaMismatch
from magnetar.client._tooling.schemas import AnyValues, WriterSchema, as_json
from magnetar.client.schema import PREFIX_BYTES, schema_id_of
from magnetar.pipelines._model.binary_unions import with_tags
from magnetar.pipelines._model.columns import INDEX, to_rows
from magnetar.pipelines._model.converters import storage_of
from magnetar.pipelines._model.field_paths import path_text
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_values import DELETIONS
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BOOLEAN,
    TIMESTAMPTZ,
    VARCHAR,
    arrow_type,
    type_name,
    with_scalars,
)
from magnetar.pipelines._tools.engine_columns import DELETED, PAYLOAD, portable
from magnetar.pipelines._tools.engine_topic import EngineTopic


class SparkRows:
    """A function for `mapInArrow`. It replaces the first column, which has the payloads, by the columns in `types`."""

    def __init__(self, topic: EngineTopic) -> None:
        self._topic, self._schemas = topic.name, topic.schemas
        types = {name: type_name(with_scalars(arrow_type(one), portable)) for name, one in topic.columns.types.items()}
        structs = (one.path for one in topic.columns.nested_fields(declared=True) if pa.types.is_struct(one.type))
        self._columns = replace(topic.columns, types=types, guarded=frozenset(map(path_text, structs)))
        self.types = {**types, PAYLOAD: "VARCHAR", DELETED: "BOOLEAN"}

    def __call__(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        writers = {id: WriterSchema(*one) for id, one in self._schemas.items()}
        for batch in batches:
            rows = RowGroup([self._row(payload or b"", writers) for payload in batch.column(0).to_pylist()])
            arrays = [*self._arrays(with_tags(self._columns, rows)), *batch.columns[1:]]
            yield pa.RecordBatch.from_arrays(arrays, [*self.types, *batch.schema.names[1:]])

    def _row(self, payload: bytes, writers: Mapping[int, WriterSchema]) -> InputRow:
        if not (id := schema_id_of(payload)):
            return InputRow(payload)
        if id not in writers:
            raise SchemaMismatch(
                "a message has a schema that the topic did not have when the job started: restart the job, so that it "
                f"gets the new columns (topic=`{self._topic}` schema_id=`{id}`)"
            )
        if writers[id].type == "JSON":
            return InputRow(payload[PREFIX_BYTES:])
        try:
            value = AnyValues(Schema.any()).decoded(writers[id], payload[PREFIX_BYTES:])
            return InputRow(as_json(value), value=value if isinstance(value, dict) else None)
        except SchemaMismatch, ValueError:
            return InputRow(payload)

    def _arrays(self, rows: RowGroup) -> Iterator[pa.Array]:
        table, unfit = to_rows(self._columns, rows)
        texts = {at: rows.payloads[at].decode(errors="backslashreplace") for at, _ in unfit}
        if unfit:  # A row with a new field keeps the values of the known columns.
            new = self._columns.with_new(rows[at] for at in texts).types.keys() - self._columns.types.keys()
            table, _ = to_rows(replace(self._columns, hidden=frozenset(new)), rows)
        places = {index: at for at, index in enumerate(table[INDEX].to_pylist())}
        order = pa.array(map(places.get, range(len(rows))), BIGINT)
        for name in self._columns.types:
            values = table[name].take(order).combine_chunks()
            stored = storage_of(values.type)
            wanted = with_scalars(stored, lambda one: TIMESTAMPTZ if pa.types.is_timestamp(one) else one)
            yield (values if stored == values.type else values.view(stored)).cast(wanted)
        yield pa.array(map(texts.get, range(len(rows))), VARCHAR)
        yield pa.array([payload in DELETIONS for payload in rows.payloads], BOOLEAN)
