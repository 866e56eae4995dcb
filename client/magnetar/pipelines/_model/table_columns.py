"""Decides in which type results are passed to a sink for a column that already exists in the sink's table.

The sink converts the values from this type to the type of the column. The choice depends on the table alone, so whether
a value is accepted does not depend on the values before it.

Pure: this module does no I/O.
"""

import pyarrow as pa

from magnetar.pipelines._model.value_types import (
    BIGINT,
    BLOB,
    DOUBLE,
    JSON,
    NULL,
    TIME_OF_DAY,
    UBIGINT,
    UUID,
    VARCHAR,
    ValueType,
    is_number,
)
from magnetar.pipelines.sinks.column_types import INTERVAL, Column, stored_type

_SUBSTITUTES = {str(pa.float32()): DOUBLE, str(INTERVAL): VARCHAR}


def type_for(column: Column) -> ValueType:
    """Returns the type in which results are passed for a column, or NULL if the first value determines the type.

    The latter applies to a binary column, which accepts both bytes and text. Results are stored as JSON, where bytes
    are hexadecimal text, so only this type tells the sink whether a string stands for bytes or for real text.
    """
    type = pa.list_(BLOB) if column.declared == "bytea[]" else stored_type(column.type, _SUBSTITUTES)
    if pa.types.is_nested(type):
        return type if _has_bytes(type) else JSON
    return NULL if type == BLOB else VARCHAR if type == JSON else type


def is_inferred(column: Column, known: ValueType) -> bool:
    """Returns whether a sink would have created this column for results of the type `known`."""
    if known != NULL and may_widen(column):
        return is_number(known)
    if known in (UUID, TIME_OF_DAY) and column.declared is None and column.type == VARCHAR:
        return True  # Delta lacks these types.
    if known == UBIGINT and column.type == pa.decimal128(20, 0):
        return True
    return is_structured(known) or bool(known == stored_type(column.type, {}))


def may_widen(column: Column) -> bool:
    return column.widens and bool(column.type == BIGINT or pa.types.is_decimal(column.type))


def is_structured(type: ValueType) -> bool:
    """Returns whether a sink needs to know this type, because the JSON form of a value does not show it."""
    return bool(pa.types.is_nested(type) or type in (JSON, BLOB))


def _has_bytes(type: ValueType) -> bool:
    return bool(type == BLOB) or any(_has_bytes(type.field(index).type) for index in range(type.num_fields))
