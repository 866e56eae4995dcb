"""Converts a data frame to JSON rows and their JSON Schema, and gives a table that was read its original types back.

Queries know fewer types than Arrow does, so each column is published in the *plain* type that holds its values, such as
BIGINT for all integers. The schema also has the original Arrow schema, in a keyword that other programs ignore.
"""

from __future__ import annotations

import base64
import json
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa
from pyarrow import types as kinds

from magnetar.client import InvalidArgument, Schema
from magnetar.pipelines._model import value_types as plain

ARROW_SCHEMA = "arrowSchema"

_SCALARS = (
    (kinds.is_boolean, plain.BOOLEAN),
    (kinds.is_uint64, pa.decimal128(20, 0)),
    (kinds.is_integer, plain.BIGINT),
    (kinds.is_duration, plain.BIGINT),
    (kinds.is_floating, plain.DOUBLE),
    (kinds.is_date, plain.DATE),
    (kinds.is_time, plain.TIME_OF_DAY),
    *(
        (check, plain.VARCHAR)
        for check in (kinds.is_string, kinds.is_large_string, kinds.is_string_view, kinds.is_null)
    ),
    *(
        (check, plain.BLOB)
        for check in (kinds.is_binary, kinds.is_large_binary, kinds.is_binary_view, kinds.is_fixed_size_binary)
    ),
)
_JSON_TYPES: dict[pa.DataType, tuple[list[str], dict[str, str]]] = {
    plain.BOOLEAN: (["boolean"], {}),
    plain.BIGINT: (["integer"], {}),
    plain.DOUBLE: (["number", "string"], {"sqlType": "DOUBLE"}),
    plain.VARCHAR: (["string"], {}),
    plain.BLOB: (["string"], {"sqlType": "BLOB"}),
    plain.DATE: (["string"], {"format": "date"}),
    plain.TIME_OF_DAY: (["string"], {"sqlType": "TIME"}),
    plain.TIMESTAMP: (["string"], {"format": "date-time", "sqlType": "TIMESTAMP"}),
    plain.TIMESTAMPTZ: (["string"], {"format": "date-time"}),
    plain.UUID: (["string"], {"format": "uuid"}),
}
_CAST_ERRORS = (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError)


def arrow_table(frame: Any) -> pa.Table:
    """Raises InvalidArgument. It imports neither pandas nor Polars."""
    pandas = sys.modules.get("pandas")
    try:
        if pandas is not None and isinstance(frame, pandas.DataFrame):
            return pa.Table.from_pandas(frame, preserve_index=any(name is not None for name in frame.index.names))
        return frame if isinstance(frame, pa.Table) else pa.table(frame)
    except (TypeError, ValueError, pa.ArrowException) as error:
        raise InvalidArgument(
            f"the table must be a pandas, Polars or Arrow table with typed columns: {error}"
        ) from None


def plain_table(table: pa.Table) -> pa.Table:
    """Returns the same values in plain types. Raises InvalidArgument if that would change a value."""
    _check_names(table.column_names)
    columns = []
    for field, column in zip(table.schema, table.columns, strict=True):
        try:
            values = column.cast(_with_plain_values(field.type)) if kinds.is_dictionary(field.type) else column
            columns.append(values.cast(_plain_type(field.type, 0)))
        except _CAST_ERRORS as error:
            raise InvalidArgument(
                f"the column {field.name} cannot be published unchanged: cast it to another type, or round its times "
                f"to microseconds (type=`{field.type}` cause=`{error}`)"
            ) from None
    return pa.table(columns, names=table.column_names)


def _check_names(names: list[str]) -> None:
    repeated = [name for name, count in Counter(name.lower() for name in names).items() if count > 1]
    if repeated or not 0 < len(names) <= plain.COLUMNS_MAX or "" in names:
        raise InvalidArgument(
            f"a table or struct needs 1 to {plain.COLUMNS_MAX} columns, with names that differ in more than their "
            f"case: rename or drop columns (repeated=`{', '.join(repeated)}`)"
        )


def _with_plain_values(type: pa.DataType) -> pa.DataType:
    """pyarrow cannot decode a dictionary of string views, which Polars uses, in one step."""
    return pa.dictionary(type.index_type, _plain_type(type.value_type, 0))


def _plain_type(type: pa.DataType, depth: int) -> pa.DataType:
    if kinds.is_dictionary(type):
        return _plain_type(type.value_type, depth)
    if kinds.is_timestamp(type):
        return plain.TIMESTAMP if type.tz is None else plain.TIMESTAMPTZ
    if kinds.is_decimal(type) and 0 <= type.scale <= type.precision <= plain.DIGITS_MAX:
        return pa.decimal128(type.precision, type.scale)
    if depth < plain.NESTING_MAX - 1:
        if kinds.is_map(type) and _plain_type(type.key_type, depth) == plain.VARCHAR:
            return pa.map_(plain.VARCHAR, _plain_type(type.item_type, depth + 1))
        if kinds.is_list(type) or kinds.is_large_list(type) or kinds.is_fixed_size_list(type):
            return pa.list_(_plain_type(type.value_type, depth + 1))
        if kinds.is_struct(type):
            _check_names([field.name for field in type])
            return pa.struct([(field.name, _plain_type(field.type, depth + 1)) for field in type])
    found = type if type == plain.UUID else next((one for check, one in _SCALARS if check(type)), None)
    if found is None:
        raise pa.ArrowNotImplementedError("rows have no such type")
    return found


def json_schema(columns: pa.Schema, original: pa.Schema) -> dict[str, Any]:
    properties = {field.name: _json_type(field.type) for field in columns}
    return {"type": "object", "properties": properties, ARROW_SCHEMA: base64.b64encode(original.serialize()).decode()}


def _json_type(type: pa.DataType) -> dict[str, Any]:
    if kinds.is_map(type):
        return {"type": ["object", "null"], "additionalProperties": _json_type(type.item_type)}
    if kinds.is_list(type):
        return {"type": ["array", "null"], "items": _json_type(type.value_type)}
    if kinds.is_struct(type):
        return {"type": ["object", "null"], "properties": {field.name: _json_type(field.type) for field in type}}
    if kinds.is_decimal(type):
        return {"type": ["string", "null"], "format": "decimal", "sqlType": f"DECIMAL({type.precision},{type.scale})"}
    names, keywords = _JSON_TYPES[type]
    return {"type": [*names, "null"], **keywords}


def json_rows(batch: pa.RecordBatch) -> Iterator[dict[str, Any]]:
    """Yields the rows of a plain table as values for `json_text`. Raises InvalidArgument."""
    try:
        rows = batch.to_pylist(maps_as_pydicts="strict")
    except (KeyError, OverflowError, ValueError) as error:
        raise InvalidArgument(f"a row has a value that JSON cannot hold: {error}") from None
    return map(_json_value, rows)


def _json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _json_value(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(_json_value, value))
    return f"{value:f}" if isinstance(value, Decimal) else value


def with_original_types(table: pa.Table, schema: Schema) -> pa.Table:
    """Casts the columns that `write_table` has published back. A column whose values no longer fit stays as it is."""
    try:
        stored = base64.b64decode(json.loads(schema.text)[ARROW_SCHEMA])
        original = pa.ipc.read_schema(pa.py_buffer(stored))
    except (KeyError, TypeError, ValueError, OSError):
        return table
    for field in original:
        if (at := table.schema.get_field_index(field.name)) >= 0:
            with suppress(*_CAST_ERRORS):
                table = table.set_column(at, field, _cast_back(table[at], field))
    return table.replace_schema_metadata(original.metadata)


def _cast_back(column: pa.ChunkedArray, field: pa.Field) -> pa.ChunkedArray:
    type = field.type
    if column.type != (own := _plain_type(type, 0)) or (column.null_count and not field.nullable):
        raise pa.ArrowInvalid("the column has changed")
    if kinds.is_null(type) and column.null_count == len(column):
        return pa.chunked_array([pa.nulls(len(column))])
    found = column.combine_chunks().dictionary_encode().cast(type) if kinds.is_dictionary(type) else column.cast(type)
    if kinds.is_floating(type) and _values(found.cast(own)) != _values(column):
        raise pa.ArrowInvalid("the values need more precision")
    return found


def _values(column: pa.ChunkedArray) -> pa.Array:
    """Returns the bits of doubles, which are equal for NaN too."""
    return column.fill_null(0.0).combine_chunks().view(pa.int64())
