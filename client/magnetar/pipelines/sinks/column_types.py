"""Decides which columns and types a table needs for a sink's rows.

Existing columns keep their names and types. A table only gains columns, and a struct only gains fields.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from magnetar.pipelines.sinks import JSON_TYPE

DECIMAL_DIGITS_MAX = 38

TIMESTAMP, TIMESTAMP_UTC = pa.timestamp("us"), pa.timestamp("us", "UTC")
TIME, INTERVAL = pa.time64("us"), pa.month_day_nano_interval()

RETYPED = b"magnetar.retyped"
"""Metadata key of a floating-point field whose decimal column takes that type, as a rebuild replaces its values."""

Substitutes = Mapping[str, pa.DataType]
"""For each type that a kind of table lacks, by its Arrow name, the type that stores its values."""


class Column(NamedTuple):
    """A column of a table.

    Attributes:
        type: The Arrow type in which the sink passes values to the table.
        convert: Converts a value for a column whose limits `type` does not express.
        declared: The database's name for the type.
        default: What the column stores if a result lacks it: an SQL expression in a database, or a value in a lake.
        widens: Whether the sink may widen the column if it is numeric.
        is_generated: Whether the database computes the column, which therefore accepts no values.
        has_spellings: Whether the database may treat different texts as equal values, such as `Ann` and `ann`.
    """

    name: str
    type: pa.DataType
    nullable: bool = True
    convert: Callable[[Any], Any] | None = None
    declared: str | None = None
    default: Any = None
    widens: bool = False
    is_generated: bool = False
    has_spellings: bool = False


def columns_of(schema: pa.Schema) -> list[Column]:
    return [Column(field.name, type_of(field), field.nullable) for field in schema]


def schema_of(columns: Sequence[Column]) -> pa.Schema:
    return pa.schema([pa.field(column.name, column.type, column.nullable) for column in columns])


def type_of(field: pa.Field) -> pa.DataType:
    """Returns the type of a field, which is `pyarrow.json_()` if its metadata marks it as JSON."""
    return pa.json_() if JSON_TYPE.items() <= (field.metadata or {}).items() else field.type


def is_json(type: pa.DataType) -> bool:
    return isinstance(type, pa.JsonType)


def is_list(type: pa.DataType) -> bool:
    return bool(pa.types.is_list(type) or pa.types.is_large_list(type) or pa.types.is_fixed_size_list(type))


def matching_names(names: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Maps names to the known names that they refer to.

    A name that differs in upper and lower case matches only if that is unambiguous.
    """
    found = {name: name for name in names if name in known}
    for name in names:
        if name not in found:
            alike = [other for other in known if other.lower() == name.lower() and other not in found.values()]
            if len(alike) == 1:
                found[name] = alike[0]
    return found


def needed_columns(existing: Sequence[Column], rows: pa.Schema, substitutes: Substitutes) -> list[Column]:
    """Returns a table's columns after it has gained the columns and struct fields that the rows need."""
    columns = {column.name: column for column in existing}
    names = matching_names(rows.names, columns)
    for field in rows:
        if field.name in names:
            column = columns[names[field.name]]
            columns[column.name] = column._replace(type=_extended(column.type, field.type, substitutes))
        else:
            columns[field.name] = Column(field.name, stored_type(type_of(field), substitutes))
    return list(columns.values())


def stored_type(type: pa.DataType, substitutes: Substitutes) -> pa.DataType:
    """Returns the type of a new column for values of an Arrow type."""
    if pa.types.is_dictionary(type):
        return stored_type(type.value_type, substitutes)
    if is_list(type):
        return pa.list_(stored_type(type.value_type, substitutes))
    if pa.types.is_map(type):
        return pa.map_(stored_type(type.key_type, substitutes), stored_type(type.item_type, substitutes))
    if pa.types.is_struct(type) and _has_usable_names(type):
        return pa.struct([(field.name, stored_type(type_of(field), substitutes)) for field in type])
    found = _stored_scalar(type)
    return substitutes.get(str(found), found)


def _has_usable_names(type: pa.StructType) -> bool:
    names = {field.name.lower() for field in type}
    return 0 < len(names) == type.num_fields and "" not in names


def _stored_scalar(type: pa.DataType) -> pa.DataType:
    kinds = pa.types
    if type in (pa.bool_(), pa.uint64(), pa.float32(), pa.float64(), pa.uuid()):
        return type
    if kinds.is_decimal(type) and 0 <= type.scale <= type.precision <= DECIMAL_DIGITS_MAX:
        return pa.decimal128(type.precision, type.scale)
    if kinds.is_timestamp(type):
        return TIMESTAMP if type.tz is None else TIMESTAMP_UTC
    families = (
        (kinds.is_integer(type), pa.int64()),
        (kinds.is_date(type), pa.date32()),
        (kinds.is_time(type), TIME),
        (kinds.is_interval(type) or kinds.is_duration(type), INTERVAL),
        (kinds.is_binary(type) or kinds.is_large_binary(type) or kinds.is_fixed_size_binary(type), pa.binary()),
        (is_json(type) or kinds.is_nested(type), pa.json_()),
    )
    return next((stored for matches, stored in families if matches), pa.string())


def _extended(type: pa.DataType, source: pa.DataType, substitutes: Substitutes) -> pa.DataType:
    """Adds the struct fields that `source` has and `type` lacks, at any depth."""

    def field_for(field: pa.Field, source: pa.DataType) -> pa.Field:
        return field.with_type(_extended(field.type, source, substitutes))

    if is_list(type) and is_list(source):
        item = field_for(type.value_field, source.value_type)
        return type if item.type == type.value_type else pa.list_(item)
    if pa.types.is_map(type) and pa.types.is_map(source):
        return pa.map_(type.key_field, field_for(type.item_field, source.item_type))
    if not (pa.types.is_struct(type) and pa.types.is_struct(source) and _has_usable_names(source)):
        return type
    fields = {field.name: field for field in type}
    names = matching_names([field.name for field in source], fields)
    for field in source:
        if field.name in names:
            fields[names[field.name]] = field_for(fields[names[field.name]], field.type)
        else:
            fields[field.name] = pa.field(field.name, stored_type(type_of(field), substitutes))
    return pa.struct(fields.values())


def wider_columns(existing: Sequence[Column], rows: pa.Table) -> list[Column]:
    """Returns the numeric columns that cannot hold a value of the rows, each with the wider type of those values.

    The caller must check the stored values before it changes a column to a type for which `may_lose_values` is true.
    """
    columns = {column.name: column for column in existing}
    found = []
    for name, stored in matching_names(rows.column_names, columns).items():
        column, values = columns[stored], rows.column(name)
        if is_retyped(rows.field(name), column.type):
            found.append(column._replace(type=values.type))
        elif _is_wider(values.type, column.type):
            try:
                values.cast(column.type)
            except pa.ArrowInvalid:
                found.append(column._replace(type=values.type))
    return found


def marked_as_retyped(rows: pa.Table, names: Collection[str]) -> pa.Table:
    for at, field in enumerate(rows.schema):
        if field.name in names:
            rows = rows.set_column(at, field.with_metadata({**(field.metadata or {}), RETYPED: b""}), rows.column(at))
    return rows


def is_retyped(field: pa.Field, stored: pa.DataType) -> bool:
    return bool(RETYPED in (field.metadata or {}) and field.type == pa.float64() and pa.types.is_decimal(stored))


def may_lose_values(wider: pa.DataType) -> bool:
    """Returns whether a type from `wider_columns` may be unable to hold a large stored value."""
    return bool(wider == pa.float64() or (wider.precision == DECIMAL_DIGITS_MAX and wider.scale))


def _is_wider(type: pa.DataType, other: pa.DataType) -> bool:
    if type == pa.float64():
        return bool(other == pa.int64())
    if not pa.types.is_decimal128(type) or type == other:
        return False
    other = pa.decimal128(19, 0) if other == pa.int64() else other
    if not pa.types.is_decimal(other):
        return False
    if type.precision == DECIMAL_DIGITS_MAX and type.scale > other.scale:
        return True
    return bool(type.scale >= other.scale and type.precision - type.scale >= other.precision - other.scale)


def storage_type(type: pa.DataType) -> pa.DataType:
    """Replaces extension types by their storage types, at any depth. Arrow cannot build nested extension arrays."""

    def stored(field: pa.Field) -> pa.Field:
        return field.with_type(storage_type(field.type))

    if isinstance(type, pa.BaseExtensionType):
        return type.storage_type
    if is_list(type):
        return (pa.large_list if pa.types.is_large_list(type) else pa.list_)(stored(type.value_field))
    if pa.types.is_map(type):
        return pa.map_(stored(type.key_field), stored(type.item_field))
    return pa.struct(map(stored, type)) if pa.types.is_struct(type) else type
