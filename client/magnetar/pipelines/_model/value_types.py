"""The types of values. The code uses Arrow types, while users and the stored state use DuckDB's names for them.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, TypeAlias
from uuid import UUID as PythonUUID

import pyarrow as pa

from magnetar.pipelines._model.json_values import LongNumber

ValueType: TypeAlias = pa.DataType

COLUMNS_MAX = 1000
"""Maximum number of columns in a row, and of fields in a struct."""

NESTING_MAX = 8
"""The maximum nesting depth of a type. Values that are nested more deeply get the type JSON."""

DIGITS_MAX = 38
"""Maximum precision of a decimal type."""

NULL = pa.null()
"""The type of a field that has held only nulls so far."""

BOOLEAN, BIGINT, UBIGINT, DOUBLE = pa.bool_(), pa.int64(), pa.uint64(), pa.float64()
VARCHAR, BLOB, UUID, JSON = pa.string(), pa.binary(), pa.uuid(), pa.json_()
DATE, TIME_OF_DAY = pa.date32(), pa.time64("us")
TIMESTAMP, TIMESTAMPTZ = pa.timestamp("us"), pa.timestamp("us", "UTC")

LONG_INTEGER = pa.decimal128(DIGITS_MAX, 0)
"""The type of integers that BIGINT cannot hold."""

OPEN_DECIMAL, FINE_DECIMAL = pa.decimal128(DIGITS_MAX, 9), pa.decimal128(DIGITS_MAX, 18)
"""The types of decimals without a declared scale.

Queries start with OPEN_DECIMAL, whose smaller scale makes multiplication less likely to overflow.
"""

EMPTY_OBJECT = pa.map_(VARCHAR, NULL)
"""The type of a field that has held only empty objects so far. A struct needs at least one field."""

_SCALARS: Mapping[str, ValueType] = {
    '"NULL"': NULL,
    "BOOLEAN": BOOLEAN,
    "TINYINT": pa.int8(),
    "SMALLINT": pa.int16(),
    "INTEGER": pa.int32(),
    "BIGINT": BIGINT,
    "UTINYINT": pa.uint8(),
    "USMALLINT": pa.uint16(),
    "UINTEGER": pa.uint32(),
    "UBIGINT": UBIGINT,
    "DOUBLE": DOUBLE,
    "VARCHAR": VARCHAR,
    "BLOB": BLOB,
    "UUID": UUID,
    "JSON": JSON,
    "DATE": DATE,
    "TIME": TIME_OF_DAY,
    "TIMESTAMP": TIMESTAMP,
    "TIMESTAMP WITH TIME ZONE": TIMESTAMPTZ,
    "TIMESTAMP_S": pa.timestamp("s"),
    "TIMESTAMP_MS": pa.timestamp("ms"),
}
_NAMES = {str(type): name for name, type in _SCALARS.items()}


@lru_cache(4096)
def arrow_type(name: str) -> ValueType:
    """Returns the type with this DuckDB name. Raises KeyError or duckdb.Error if columns cannot have the type."""
    if name in _SCALARS:
        return _SCALARS[name]
    import duckdb  # A pipeline that has only functions starts faster without DuckDB.

    return _from_duckdb(duckdb.type(name))


def _from_duckdb(type: Any) -> ValueType:
    match type.id:
        case "decimal":
            return pa.decimal128(*(value for _, value in type.children))
        case "list":
            return pa.list_(_from_duckdb(type.children[0][1]))
        case "map":
            return pa.map_(*(_from_duckdb(one) for _, one in type.children))
        case "struct":
            return pa.struct([(name, _from_duckdb(one)) for name, one in type.children])
    return _SCALARS[str(type)]


def type_name(type: ValueType) -> str:
    """Returns DuckDB's name for a type."""
    if pa.types.is_decimal(type):
        return f"DECIMAL({type.precision},{type.scale})"
    if pa.types.is_map(type):
        return f"MAP({type_name(type.key_type)}, {type_name(type.item_type)})"
    if pa.types.is_list(type):
        return f"{type_name(type.value_type)}[]"
    if pa.types.is_struct(type):
        import duckdb

        fields = ", ".join(f"{quoted(field.name)} {type_name(field.type)}" for field in type)
        return str(duckdb.type(f"STRUCT({fields})"))
    return _NAMES[str(type)]


def struct_of(fields: Mapping[str, ValueType]) -> ValueType:
    """Returns the type of objects with these fields. It is JSON if SQL could not tell the fields apart."""
    if not fields:
        return EMPTY_OBJECT
    is_valid = len({name.lower() for name in fields}) == len(fields) <= COLUMNS_MAX and all(map(is_name, fields))
    return pa.struct(list(fields.items())) if is_valid else JSON


def fields_of(type: ValueType) -> dict[str, ValueType] | None:
    """Returns the fields of a type that `struct_of` built, or None for any other type."""
    if pa.types.is_struct(type):
        return {field.name: field.type for field in type}
    return {} if type == EMPTY_OBJECT else None


def is_name(name: str) -> bool:
    """Returns whether SQL can use the text as a name."""
    return bool(name) and not any(one == "\0" or "\ud800" <= one <= "\udfff" for one in name)


def is_number(type: ValueType) -> bool:
    return bool(pa.types.is_integer(type) or pa.types.is_floating(type) or pa.types.is_decimal(type))


def with_scalars(type: ValueType, change: Callable[[ValueType], ValueType]) -> ValueType:
    """Applies a function to the scalar types at all levels of a type."""
    if pa.types.is_struct(type):
        return pa.struct([(one.name, with_scalars(one.type, change)) for one in type])
    if pa.types.is_map(type) and type != EMPTY_OBJECT:
        return pa.map_(with_scalars(type.key_type, change), with_scalars(type.item_type, change))
    return pa.list_(with_scalars(type.value_type, change)) if pa.types.is_list(type) else change(type)


def is_plain(type: ValueType) -> bool:
    """Returns whether plain JSON shows that a value has this type."""
    parts = [type.field(at).type for at in range(type.num_fields)]
    return all(map(is_plain, parts)) if parts else type in (NULL, BOOLEAN, BIGINT, DOUBLE, VARCHAR, JSON)


def scalar_type(value: object) -> ValueType:
    """Returns the type of a Python value. Dicts, lists and values that no other type can hold are JSON."""
    match value:
        case bool():
            return BOOLEAN
        case int():
            return BIGINT if -(1 << 63) <= value < 1 << 63 else LONG_INTEGER if abs(value) < 10**DIGITS_MAX else JSON
        case float() | LongNumber():
            return DOUBLE
        case datetime():
            return TIMESTAMP if value.tzinfo is None else TIMESTAMPTZ
    return next((type for kind, type in _OF_CLASS if isinstance(value, kind)), JSON)


_OF_CLASS = (
    (str | timedelta, VARCHAR),
    (Decimal, OPEN_DECIMAL),
    (date, DATE),
    (time, TIME_OF_DAY),
    (PythonUUID, UUID),
    (bytes | bytearray, BLOB),
)


def merged(one: ValueType, other: ValueType) -> ValueType:
    """Returns a type for the values of both types."""
    if other in (one, NULL):
        return one
    if one == NULL:
        return other
    first, second = fields_of(one), fields_of(other)
    if first is not None and second is not None:
        return struct_of(first | {name: merged(first.get(name, NULL), type) for name, type in second.items()})
    if pa.types.is_map(one) and pa.types.is_map(other) and one.key_type == other.key_type:
        return pa.map_(one.key_type, merged(one.item_type, other.item_type))
    if pa.types.is_list(one) and pa.types.is_list(other):
        return pa.list_(merged(one.value_type, other.value_type))
    if pa.types.is_timestamp(one) and pa.types.is_timestamp(other):
        return one
    return _merged_numbers(one, other) if is_number(one) and is_number(other) else JSON


def _merged_numbers(one: ValueType, other: ValueType) -> ValueType:
    if DOUBLE in (one, other):
        return JSON if pa.types.is_decimal(one) or pa.types.is_decimal(other) else DOUBLE
    if pa.types.is_integer(one) and pa.types.is_integer(other):
        return LONG_INTEGER if UBIGINT in (one, other) else BIGINT
    sizes = [
        (type.precision - type.scale, type.scale) if pa.types.is_decimal(type) else (20, 0) for type in (one, other)
    ]
    whole, scale = map(max, zip(*sizes, strict=True))
    return pa.decimal128(whole + scale, scale) if whole + scale <= DIGITS_MAX else JSON


def quoted(name: str) -> str:
    """Quotes a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'
