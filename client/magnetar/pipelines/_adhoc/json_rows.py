"""Converts the rows of a plain table to payloads and keys, one column at a time.

Each payload is what `json_text` returns for the row, with decimals as text.
"""

import math
from decimal import Decimal
from json.encoder import encode_basestring
from typing import Any

import pyarrow as pa
from pyarrow import compute

from magnetar.client import InvalidArgument
from magnetar.pipelines._model import value_types as plain
from magnetar.pipelines._model.json_values import json_text, key_text, text_of

_TEXT = pa.large_string()


def json_rows(batch: pa.RecordBatch) -> list[bytes]:
    """Returns each row as a JSON object. Raises InvalidArgument."""
    if not batch.num_columns:
        return [b"{}"] * batch.num_rows
    parts: list[pa.Scalar | pa.Array] = []
    for name, column in zip(batch.column_names, batch.columns, strict=True):
        parts += pa.scalar(f"{',' if parts else '{'}{json_text(name)}:", _TEXT), _json_texts(column).fill_null("null")
    rows = compute.binary_join_element_wise(*parts, pa.scalar("}", _TEXT), pa.scalar("", _TEXT))
    payloads: list[bytes] = rows.cast(pa.large_binary()).to_pylist()
    return payloads


def message_keys(column: pa.Array) -> list[bytes]:
    """Returns the key for each value of a column without nulls. Raises InvalidArgument."""
    return [(key_text(_json_value(one)) or "").encode() for one in _values(column)]


def _json_texts(column: pa.Array) -> pa.Array:
    """Returns the JSON of each value, or null for a null."""
    if column.type in (plain.BIGINT, plain.BOOLEAN):
        return column.cast(_TEXT)
    if column.type in (plain.VARCHAR, plain.DATE, plain.TIMESTAMP, plain.TIMESTAMPTZ):
        distinct = column.dictionary_encode()  # Such values often repeat, and each is then converted once.
        texts = [one if isinstance(one, str) else text_of(one) for one in _values(distinct.dictionary)]
        return pa.array(map(encode_basestring, texts), _TEXT).take(distinct.indices)
    if column.type == plain.DOUBLE:
        numbers = _values(column)
        return pa.array([repr(one) if one is not None and math.isfinite(one) else _json(one) for one in numbers], _TEXT)
    return pa.array(map(_json, _values(column)), _TEXT)


def _json(value: Any) -> str | None:
    return None if value is None else json_text(_json_value(value))


def _values(column: pa.Array) -> list[Any]:
    try:
        values: list[Any] = column.to_pylist(maps_as_pydicts="strict")
    except (KeyError, OverflowError, ValueError) as error:
        raise InvalidArgument(f"a row has a value that JSON cannot hold: {error}") from None
    return values


def _json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _json_value(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(_json_value, value))
    return f"{value:f}" if isinstance(value, Decimal) else value
