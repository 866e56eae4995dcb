"""Converts a data frame to JSON rows and their JSON Schema, and gives a table that was read its original types back.

Queries know fewer types than Arrow does, so each column is published in the *plain* type that holds its values, such as
BIGINT for all integers. The schema also has the original Arrow schema, in a keyword that other programs ignore.

Readers apply the newest schema to all rows, whereas pandas infers the types of each frame from its values. A table that
follows earlier ones therefore takes their types where it can, and is refused if its types would change their values.
"""

import base64
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any
from uuid import UUID

import pyarrow as pa
from pyarrow import compute
from pyarrow import types as kinds

from magnetar.client import InvalidArgument, Schema
from magnetar.pipelines._model import value_types as plain

ARROW_SCHEMA = "arrowSchema"
BIGINT_DIGITS = 19
_ORDER = b"magnetar.order"
"""The key, in the metadata of a field with ordered categories, of these categories as a serialized record batch."""
_LONG = b"magnetar.long"
"""The key that marks a field which has had an integer that no double holds."""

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


def plain_table(table: pa.Table) -> pa.Table:
    """Returns the same values in plain types. Raises InvalidArgument if that would change a value."""
    _check_names(table.column_names)
    columns = []
    for field, column in zip(table.schema, table.columns, strict=True):
        try:
            columns.append(column.cast(_with_plain_values(field.type)).cast(_plain_type(field.type, 0)))
        except _CAST_ERRORS as error:
            has_nanoseconds = any(getattr(one, "unit", "") == "ns" for one in _scalars(field.type))
            remedy = "round its times to microseconds" if has_nanoseconds else "cast it to another type"
            raise InvalidArgument(
                f"the column {field.name} cannot be published unchanged: {remedy} (type=`{field.type}` cause=`{error}`)"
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
    if kinds.is_dictionary(type):
        return pa.dictionary(type.index_type, _plain_type(type.value_type, 0))
    return _with_parts(type, lambda part: _with_plain_values(part.type))


def _with_parts(type: pa.DataType, convert: Callable[[pa.Field], pa.DataType]) -> pa.DataType:
    """Returns a list, map or struct with other types for its parts. Any other type stays as it is."""
    if kinds.is_struct(type):
        return pa.struct([one.with_type(convert(one)) for one in type])
    if kinds.is_map(type):
        return pa.map_(*(one.with_type(convert(one)) for one in (type.key_field, type.item_field)))
    if not _is_list(type):
        return type
    item = type.value_field.with_type(convert(type.value_field))
    return pa.large_list(item) if kinds.is_large_list(type) else pa.list_(item, getattr(type, "list_size", -1))


def _is_list(type: pa.DataType) -> bool:
    return bool(kinds.is_list(type) or kinds.is_large_list(type) or kinds.is_fixed_size_list(type))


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
        if _is_list(type):
            return pa.list_(_plain_type(type.value_type, depth + 1))
        if kinds.is_struct(type):
            _check_names([field.name for field in type])
            return pa.struct([(field.name, _plain_type(field.type, depth + 1)) for field in type])
    found = type if type == plain.UUID else next((one for check, one in _SCALARS if check(type)), None)
    if found is None:
        raise pa.ArrowNotImplementedError("rows have no such type")
    return found


def original_schema(table: pa.Table) -> pa.Schema:
    """Returns the schema of a table, with the order of its ordered categories. `plain_table` must accept the table."""
    schema = table.schema
    for at, field in enumerate(schema):
        if kinds.is_dictionary(field.type) and field.type.ordered:
            order = table[at].cast(_with_plain_values(field.type)).combine_chunks().dictionary
            stored = pa.record_batch([order], ["order"]).serialize().to_pybytes()
            schema = schema.set(at, field.with_metadata({**(field.metadata or {}), _ORDER: stored}))
        elif any(_has_long_integers(one) for one in _leaves(table[at].chunks)):
            schema = schema.set(at, _marked_as_long(field))
    return schema


def _has_long_integers(values: pa.Array) -> bool:
    bounds = compute.min_max(values).as_py().values() if values.type == plain.BIGINT else ()
    return any(abs(one or 0) > 1 << 53 for one in bounds)


def _marked_as_long(field: pa.Field) -> pa.Field:
    return field.with_metadata({**(field.metadata or {}), _LONG: b""})


def _leaves(arrays: Iterable[pa.Array]) -> Iterator[pa.Array]:
    """Yields the innermost values of some arrays."""
    for one in arrays:
        if kinds.is_map(one.type):
            yield from _leaves([one.items])
        elif kinds.is_struct(one.type) or _is_list(one.type):
            yield from _leaves(one.flatten() if kinds.is_struct(one.type) else [one.flatten()])
        else:
            yield one


def stored_schema(schema: Schema) -> pa.Schema | None:
    """Returns the original schema in a topic's schema, or None unless `write_table` has registered that."""
    try:
        return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(json.loads(schema.text)[ARROW_SCHEMA])))
    except KeyError, TypeError, ValueError, OSError:
        return None


def appended(table: pa.Table, original: pa.Schema, former: pa.Schema) -> tuple[pa.Table, pa.Schema]:
    """Returns a plain table and its original schema in types that also hold the rows of a former original schema.

    The schema keeps the former columns that the table lacks. Raises InvalidArgument.
    """
    earlier, retyped = {field.name.lower(): field for field in former}, set[str]()
    for at, field in enumerate(original):
        if (before := earlier.pop(field.name.lower(), None)) is None:
            continue
        try:
            common, column = _common(before.with_name(field.name), field, table[at])
            if _LONG in (before.metadata or {}):
                if _doubles(common.type) > _doubles(before.type):
                    raise pa.ArrowInvalid("a double would round an earlier integer")
                common = _marked_as_long(common)
        except _CAST_ERRORS:
            raise InvalidArgument(
                f"the column {field.name} does not fit the type that it has in the topic's earlier rows: cast it to "
                f"that type, or write to a new topic (type=`{field.type}` earlier=`{before.type}`)"
            ) from None
        table, original = table.set_column(at, field.name, column), original.set(at, common)
        retyped |= {field.name} if common.type != field.type else set()
    fields = [*original, *(field.with_nullable(True) for field in earlier.values())]
    return table, pa.schema(fields, _metadata(original, retyped, former) or None)


def _common(before: pa.Field, field: pa.Field, column: pa.ChunkedArray) -> tuple[pa.Field, pa.ChunkedArray]:
    """Returns the field for the former and the new values, and the new values in its plain type."""
    known = _plain_type(before.type, 0)
    if kinds.is_null(before.type) or before.type == field.type:
        return field, column
    if column.null_count == len(column):
        return before.with_nullable(True), pa.chunked_array([pa.nulls(len(column), known)])
    if (aligned := _aligned(field.type, before.type)) != field.type:
        column = pa.chunked_array([column.to_pylist()], _plain_type(aligned, 0))
        return _common(before, field.with_type(aligned), column)
    if (aligned := _aligned(before.type, field.type)) != before.type:
        return _common(before.with_type(aligned), field, column)
    if _units(before.type) != _units(field.type):  # The integers of a duration mean nothing without their unit.
        if not (kinds.is_duration(before.type) and kinds.is_duration(field.type)):
            raise pa.ArrowInvalid("the unit has changed")
        return before.with_nullable(True), column.cast(field.type).cast(before.type).cast(known)
    if known == column.type:
        return field, column
    wider = plain.merged(known, column.type)
    holds_both = plain.JSON not in _scalars(wider) and _times(known) == _times(column.type)
    if not holds_both:
        raise pa.ArrowInvalid("no type holds both")
    with suppress(*_CAST_ERRORS):
        if (narrowed := column.cast(known)).cast(column.type).equals(column):
            return before.with_nullable(True), narrowed
    return (field, column) if wider == column.type else (pa.field(field.name, wider), column.cast(wider))


def _aligned(type: pa.DataType, other: pa.DataType) -> pa.DataType:
    """Returns a type that takes from another what inference could not know.

    Empty lists have items of the type null, and Polars gives 38 digits to every decimal, whatever its places.
    """
    if kinds.is_null(type):
        return other
    if kinds.is_decimal(type) and kinds.is_decimal(other) and plain.merged(type, other) == plain.JSON:
        return pa.decimal128(plain.DIGITS_MAX, max(type.scale, other.scale))
    if _is_list(type) and _is_list(other):
        return _with_parts(type, lambda item: _aligned(item.type, other.value_type))
    fields = {one.name: one.type for one in other} if kinds.is_struct(other) else {}
    return _with_parts(type, lambda part: _aligned(part.type, fields.get(part.name, part.type)))


def _times(type: pa.DataType) -> set[pa.DataType]:
    return {one for one in _scalars(type) if kinds.is_timestamp(one)}


def _doubles(type: pa.DataType) -> int:
    return sum(map(kinds.is_floating, _scalars(type)))


def _units(type: pa.DataType) -> set[str]:
    return {one.unit for one in _scalars(type) if kinds.is_duration(one)}


def _scalars(type: pa.DataType) -> list[pa.DataType]:
    """Returns the types of the innermost values of a type."""
    return [one for at in range(type.num_fields) for one in _scalars(type.field(at).type)] or [type]


def _metadata(schema: pa.Schema, retyped: Collection[str], former: pa.Schema | None = None) -> dict[bytes, bytes]:
    """Returns a schema's metadata without pandas' own types for these columns, unless the former schema has them."""
    if not retyped or (found := schema.pandas_metadata) is None:
        return schema.metadata or {}
    described = None if former is None else former.pandas_metadata
    known = {one["field_name"]: one for one in (described["columns"] if described else ())}
    for one in (one for one in found["columns"] if one["field_name"] in retyped):
        before = known.get(one["field_name"], {"pandas_type": "object", "numpy_type": "object", "metadata": None})
        one.update({name: before[name] for name in ("pandas_type", "numpy_type", "metadata")})
    return {**schema.metadata, b"pandas": json.dumps(found).encode()}


def retyped_columns(original: pa.Schema, former: pa.Schema) -> set[str]:
    """Returns the names of the columns that have another plain type in a former original schema."""
    earlier = {field.name: _plain_type(field.type, 0) for field in former}
    return {field.name for field in original if earlier.get(field.name) not in (None, _plain_type(field.type, 0))}


def guarded_columns(original: pa.Schema, newest: Schema) -> set[str]:
    """Returns the columns that keep their type and their guard, so that a repeated table has the same JSON Schema."""
    if (former := stored_schema(newest)) is None:
        return set()
    properties = json.loads(newest.text)["properties"]
    earlier = {field.name: field.type for field in former if "pattern" in properties.get(field.name, ())}
    return {field.name for field in original if earlier.get(field.name) == field.type}


def json_schema(original: pa.Schema, guarded: Collection[str]) -> dict[str, Any]:
    """Returns the JSON Schema of an original schema.

    Args:
        guarded: The columns to which another call may have given a type meanwhile. Doubles and untyped nulls allow
            strings, so the registry would let them replace text or times. A pattern makes it refuse that.
    """
    properties = {field.name: _json_type(_plain_type(field.type, 0)) for field in original}
    for field in (field for field in original if field.name in guarded):
        if kinds.is_null(field.type):
            properties[field.name]["pattern"] = "^$"
        elif kinds.is_floating(field.type):
            properties[field.name]["pattern"] = "^(NaN|-?Infinity)$"
        elif _holds_integers(field.type):
            properties[field.name]["pattern"] = "^-?[0-9.]+$"
    return {"type": "object", "properties": properties, ARROW_SCHEMA: base64.b64encode(original.serialize()).decode()}


def _holds_integers(type: pa.DataType) -> bool:
    return bool(kinds.is_decimal(type) and type.precision - type.scale >= BIGINT_DIGITS)


def _json_type(type: pa.DataType) -> dict[str, Any]:
    if kinds.is_map(type):
        return {"type": ["object", "null"], "additionalProperties": _json_type(type.item_type)}
    if kinds.is_list(type):
        return {"type": ["array", "null"], "items": _json_type(type.value_type)}
    if kinds.is_struct(type):
        return {"type": ["object", "null"], "properties": {field.name: _json_type(field.type) for field in type}}
    if kinds.is_decimal(type):
        # Earlier rows may have integers, which the registry does not accept beside a format.
        own = {"type": ["string", "integer", "null"]} if _holds_integers(type) else {"format": "decimal"}
        return {"type": ["string", "null"], **own, "sqlType": f"DECIMAL({type.precision},{type.scale})"}
    names, keywords = _JSON_TYPES[type]
    return {"type": [*names, "null"], **keywords}


def with_original_types(table: pa.Table, schema: Schema) -> pa.Table:
    """Casts the columns that `write_table` has published back. A column whose values no longer fit stays as it is."""
    if (original := stored_schema(schema)) is None:
        return table
    unfit, is_pandas = set(), original.pandas_metadata is not None
    for field in original:
        if (at := table.schema.get_field_index(field.name)) >= 0:
            own = {key: value for key, value in (field.metadata or {}).items() if key not in (_ORDER, _LONG)}
            try:
                column = _cast_back(table[at], field, sorts_categories=is_pandas)
                table = table.set_column(at, field.with_metadata(own) if own else field.remove_metadata(), column)
            except _CAST_ERRORS:
                unfit.add(field.name)
    return table.replace_schema_metadata(_metadata(original, unfit) or None)


def _cast_back(column: pa.ChunkedArray, field: pa.Field, *, sorts_categories: bool) -> pa.ChunkedArray:
    type = field.type
    if type == plain.UUID and column.type == plain.VARCHAR:  # The results of queries have UUIDs as text.
        with suppress(ValueError):
            column = pa.chunked_array([[one and UUID(one).bytes for one in column.to_pylist()]], type)
    if column.type != (own := _plain_type(type, 0)) or (column.null_count and not field.nullable):
        raise pa.ArrowInvalid("the column has changed")
    if kinds.is_null(type) and column.null_count == len(column):
        return pa.chunked_array([pa.nulls(len(column))])
    if kinds.is_dictionary(type):
        return pa.chunked_array([_with_categories(column.combine_chunks(), field, sorts=sorts_categories)])
    found = column.cast(type)
    if _doubles(type) and _values(found.cast(own)) != _values(column):
        raise pa.ArrowInvalid("the values need more precision")
    return found


def _with_categories(values: pa.Array, field: pa.Field, *, sorts: bool) -> pa.Array:
    """Encodes values with their stored order, or else with the categories that occur, which pandas keeps sorted."""
    if (stored := (field.metadata or {}).get(_ORDER)) is not None:
        categories = pa.ipc.read_record_batch(pa.py_buffer(stored), pa.schema([("order", values.type)]))[0]
    else:
        categories = values.drop_null().unique()
        categories = categories.sort() if sorts else categories
    indices = compute.index_in(values, value_set=categories, skip_nulls=True)
    if indices.null_count > values.null_count:
        raise pa.ArrowInvalid("a value is not among the categories")
    type = field.type
    return pa.DictionaryArray.from_arrays(
        indices.cast(type.index_type), categories.cast(type.value_type), ordered=type.ordered
    )


def _values(column: pa.ChunkedArray) -> list[pa.Array]:
    """Returns the bits of the doubles in a column, which are equal for NaN too."""
    leaves = _leaves([column.combine_chunks()])
    return [one.fill_null(0.0).view(pa.int64()) for one in leaves if kinds.is_floating(one.type)]
