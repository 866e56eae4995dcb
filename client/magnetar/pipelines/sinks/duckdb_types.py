"""Maps between the types of DuckDB's columns and Arrow's types."""

from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from magnetar.pipelines.sinks.column_types import INTERVAL, TIME, TIMESTAMP, TIMESTAMP_UTC, Column, is_list
from magnetar.pipelines.sinks.sql import quoted
from magnetar.pipelines.sinks.values import TIME_TEXT, parsed, to_number, to_time_text

if TYPE_CHECKING:
    from duckdb.sqltypes import DuckDBPyType

_TYPES: dict[str, pa.DataType] = {
    "BOOLEAN": pa.bool_(),
    "TINYINT": pa.int8(),
    "SMALLINT": pa.int16(),
    "INTEGER": pa.int32(),
    "BIGINT": pa.int64(),
    "UTINYINT": pa.uint8(),
    "USMALLINT": pa.uint16(),
    "UINTEGER": pa.uint32(),
    "UBIGINT": pa.uint64(),
    "FLOAT": pa.float32(),
    "DOUBLE": pa.float64(),
    "VARCHAR": pa.string(),
    "BLOB": pa.binary(),
    "UUID": pa.uuid(),
    "JSON": pa.json_(),
    "DATE": pa.date32(),
    "TIME": TIME,
    "TIMESTAMP": TIMESTAMP,
    "TIMESTAMP_S": pa.timestamp("s"),
    "TIMESTAMP_MS": pa.timestamp("ms"),
    "TIMESTAMP_NS": pa.timestamp("ns"),
    "TIMESTAMP WITH TIME ZONE": TIMESTAMP_UTC,
}
_NAMES = {str(type): name for name, type in _TYPES.items()} | {str(INTERVAL): "INTERVAL"}
_TIMES_FROM_TEXT = ("interval", "time with time zone")
_LONG_INTEGERS = {"hugeint": range(-(1 << 127), 1 << 127), "uhugeint": range(1 << 128)}
"""The values of these types have up to 39 digits, one more than a decimal holds, so their columns receive text."""


def column_of(name: str, type: DuckDBPyType, default: str | None, *, nullable: bool) -> Column:
    """Describes a column. `default` is an SQL expression."""
    convert = to_time_text if type.id in _TIMES_FROM_TEXT else None
    column = Column(name, arrow_type(type), nullable, convert, str(type), default and f"CAST(({default}) AS {type})")
    if type.id in _LONG_INTEGERS:
        return column._replace(type=pa.string(), convert=partial(_integer_text, _LONG_INTEGERS[type.id]))
    return column


def _integer_text(limits: range, value: Any) -> str | None:
    if (value := parsed(value)) is None:
        return None
    if not limits.start <= (number := to_number(value)) < limits.stop or int(number) != number:
        raise ValueError("not an integer in the range")
    return str(int(number))


def _field(name: str, type: DuckDBPyType) -> pa.Field:
    return pa.field(name, arrow_type(type), metadata=TIME_TEXT if type.id in _TIMES_FROM_TEXT else None)


def arrow_type(type: DuckDBPyType) -> pa.DataType:
    """Returns the Arrow type in which values are passed to a column. DuckDB parses other types, such as ENUM, from
    text."""
    parts = _parts(type)
    match type.id:
        case "list" | "array":
            return pa.list_(_field("item", parts["child"]))
        case "map":
            return pa.map_(arrow_type(parts["key"]), _field("value", parts["value"]))
        case "struct":
            return pa.struct([_field(name, one) for name, one in parts.items()])
        case "decimal":
            return pa.decimal128(parts["precision"], parts["scale"])
        case "hugeint" | "uhugeint" | "bignum":
            return pa.decimal128(38, 0)
    return _TYPES.get(str(type), pa.string())


def sql_type(type: pa.DataType, existing: DuckDBPyType | None = None) -> str:
    """Returns DuckDB's name for a type. The parts that an existing column already has keep their types."""
    if existing is not None and arrow_type(existing) == type:
        return str(existing)
    parts = {} if existing is None else _parts(existing)
    if is_list(type):
        return f"{sql_type(type.value_type, parts.get('child'))}[{parts.get('size', '')}]"
    if pa.types.is_map(type):
        return f"MAP({sql_type(type.key_type, parts.get('key'))}, {sql_type(type.item_type, parts.get('value'))})"
    if pa.types.is_struct(type):
        return f"STRUCT({', '.join(f'{quoted(one.name)} {sql_type(one.type, parts.get(one.name))}' for one in type)})"
    return f"DECIMAL({type.precision}, {type.scale})" if pa.types.is_decimal(type) else _NAMES[str(type)]


def _parts(type: DuckDBPyType) -> dict[str, Any]:
    return dict(type.children) if type.id in ("list", "array", "map", "struct", "decimal") else {}
