"""Keeps bytes apart from text in Avro unions that have both.

Queries read rows in their JSON form, in which bytes are hexadecimal text. In such a union, a value is therefore tagged
with the name of its type, as in `{"bytes": "ff"}`.

Pure: this module does no I/O.
"""

from typing import Any

import pyarrow as pa

from magnetar.client._tooling.schemas import as_json
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.topic_schema import NO_RULES, Shape
from magnetar.pipelines._model.value_types import BLOB, JSON, ValueType, arrow_type, fields_of


def with_tags(columns: TopicColumns, rows: RowGroup) -> RowGroup:
    """Returns the rows with a tag on each union value that would otherwise be misread.

    Text would be misread as hexadecimal bytes in a BLOB column, and bytes as text in a JSON column.
    """
    shapes = {name: one for name, one in columns.shape.fields.items() if name in columns.types and _has_union(one)}
    if not shapes:
        return rows

    def tagged_row(row: InputRow) -> InputRow:
        if row.value is None:
            return row
        fields = columns.fields(row.value)
        names = shapes.keys() & fields.keys()
        value = fields | {name: _tagged(fields[name], arrow_type(columns.types[name]), shapes[name]) for name in names}
        return row if value == fields else row._replace(payload=as_json(value), value=value)

    return RowGroup(list(map(tagged_row, rows)))


def _has_union(shape: Shape) -> bool:
    inner = shape.fields.values() if shape.items is None else [shape.items]
    return shape.is_bytes_or_text or any(map(_has_union, inner))


def _tagged(value: Any, type: ValueType, shape: Shape) -> Any:
    if shape.is_bytes_or_text:
        if type == BLOB and isinstance(value, str):
            # The tagged value is rejected as not fitting the column. Untagged text might be accepted as hexadecimal
            # bytes.
            return {"string": value}
        return {"bytes": value.hex()} if type == JSON and isinstance(value, bytes) else value
    item = type.item_type if pa.types.is_map(type) else type.value_type if pa.types.is_list(type) else type
    others = shape.items or NO_RULES
    if isinstance(value, dict):
        types = fields_of(type) or {}
        return {key: _tagged(one, types.get(key, item), shape.fields.get(key, others)) for key, one in value.items()}
    return [_tagged(one, item, others) for one in value] if isinstance(value, list) else value
