"""Describes the columns of a topic in the SQL dialects of other engines.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import TopicColumns, find_columns, to_rows
from magnetar.pipelines._model.field_paths import path_text, with_types
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.topic_schema import NO_SCHEMA, TopicSchema
from magnetar.pipelines._model.value_types import (
    BIGINT,
    EMPTY_OBJECT,
    FINE_DECIMAL,
    JSON,
    NULL,
    OPEN_DECIMAL,
    TIME_OF_DAY,
    UBIGINT,
    UUID,
    VARCHAR,
    ValueType,
    arrow_type,
    type_name,
)
from magnetar.pipelines.pipeline import SAMPLE_ROWS

KEY, TIME, SHARD, OFFSET, PAYLOAD, DELETED = "_key", "_time", "_shard", "_offset", "_payload", "_deleted"
"""Columns for the message metadata, in addition to the columns of the payload."""


class TypeNames(NamedTuple):
    """The type names of an engine.

    Attributes:
        struct: The keyword of a struct type.
        separator: The text between a struct field's name and its type.
    """

    timestamp: str
    binary: str
    struct: str
    separator: str

    def columns(self, types: Mapping[str, str]) -> list[str]:
        """Returns a column definition for each entry of `types`, which maps column names to DuckDB types."""
        return [f"{quoted(name)} {self.name(arrow_type(type))}" for name, type in types.items()]

    def name(self, type: ValueType) -> str:
        if pa.types.is_decimal(type := portable(type)):
            return f"DECIMAL({type.precision}, {type.scale})"
        if pa.types.is_map(type):
            return f"MAP<{self.name(type.key_type)}, {self.name(type.item_type)}>"
        if pa.types.is_list(type):
            return f"ARRAY<{self.name(type.value_type)}>"
        if pa.types.is_struct(type):
            fields = (f"{quoted(one.name)}{self.separator}{self.name(one.type)}" for one in type)
            return f"{self.struct}<{', '.join(fields)}>"
        if pa.types.is_timestamp(type):
            return self.timestamp
        return {"VARCHAR": "STRING", "JSON": "STRING", "BLOB": self.binary}.get(type_name(type), type_name(type))


SPARK = TypeNames("TIMESTAMP", "BINARY", "STRUCT", ": ")
FLINK = TypeNames("TIMESTAMP(6)", "BYTES", "ROW", " ")


def portable(type: ValueType) -> ValueType:
    """Replaces a type that the engines lack by one that holds all its values. Nested types stay as they are."""
    if pa.types.is_integer(type):
        return pa.decimal128(20, 0) if type == UBIGINT else BIGINT
    return JSON if type in (NULL, EMPTY_OBJECT) else VARCHAR if type in (UUID, TIME_OF_DAY) else type


def columns_of(
    topic: str, rows: Sequence[InputRow], registered: TopicSchema = NO_SCHEMA, declared: Mapping[str, str] | None = None
) -> TopicColumns:
    """Returns the columns that a pipeline has after these rows. Raises InvalidArgument."""
    found = find_columns(rows[:SAMPLE_ROWS], declared=declared, registered=registered)
    for start in range(0, len(rows), SAMPLE_ROWS):
        table, unfit = to_rows(found, some := rows[start : start + SAMPLE_ROWS])
        found = found.with_large(table).with_new(some[at] for at, _ in unfit)
    if not found.types:
        raise InvalidArgument(f"the topic has no rows yet from which to infer its columns (topic=`{topic}`)")
    names = {*map(str.lower, found.types)}  # Only later rows may have the other recorded columns.
    later = {name: type_name(type) for name, type in registered.results.items() if name.lower() not in names}
    # A pipeline would add decimal places when a later row needs them.
    fields = (one for one in found.nested_fields(declared=False) if one.shape.text == "decimal")
    narrow = [one.path for one in fields if one.type == OPEN_DECIMAL and path_text(one.path) not in found.large]
    return replace(found, types=with_types({**found.types, **later}, dict.fromkeys(narrow, FINE_DECIMAL)))


def quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def literal(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"
