"""Describes the columns of a topic in the SQL dialects of other engines.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import duckdb
from duckdb.sqltypes import DuckDBPyType

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._model.functions import InputRow

KEY, TIME, SHARD, OFFSET, PAYLOAD = "_key", "_time", "_shard", "_offset", "_payload"
"""Columns for the message metadata, in addition to the columns of the payload."""


class TypeNames(NamedTuple):
    """The type names of an engine.

    Attributes:
        struct: The keyword of a struct type.
        separator: The text between a struct field's name and its type.
    """

    names: Mapping[str, str]
    struct: str
    separator: str

    def columns(self, types: Mapping[str, str]) -> list[str]:
        """Returns a column definition for each entry of `types`, which maps column names to DuckDB types."""
        return [f"{quoted(name)} {self._type(duckdb.type(type))}" for name, type in types.items()]

    def _type(self, type: DuckDBPyType) -> str:
        parts: Any = type.children if type.id in ("decimal", "list", "struct") else []
        match type.id:
            case "decimal":
                return "DECIMAL({}, {})".format(*(value for _, value in parts))
            case "list":
                return f"ARRAY<{self._type(parts[0][1])}>"
            case "map":  # Only a field that has held nothing but empty objects is inferred as a map.
                return self.names["varchar"]
            case "struct":
                fields = (f"{quoted(name)}{self.separator}{self._type(one)}" for name, one in parts)
                return f"{self.struct}<{', '.join(fields)}>"
        return self.names[type.id]


_COMMON = {
    "bigint": "BIGINT",
    "integer": "INT",
    "double": "DOUBLE",
    "varchar": "STRING",
    "boolean": "BOOLEAN",
    "date": "DATE",
    "null": "STRING",
}
SPARK = TypeNames({**_COMMON, "timestamp": "TIMESTAMP"}, "STRUCT", ": ")
FLINK = TypeNames({**_COMMON, "timestamp": "TIMESTAMP_LTZ(3)"}, "ROW", " ")


def columns_of(topic: str, first: Sequence[InputRow]) -> Mapping[str, str]:
    """Infers the DuckDB type of each column from the first rows of a topic. Raises InvalidArgument."""
    if any(row.sent is not None for row in first):
        raise InvalidArgument(
            f"the messages begin with the id of a schema, but other engines need plain JSON (topic=`{topic}`)"
        )
    types = find_columns(row.payload for row in first).types
    if not types:
        raise InvalidArgument(f"the topic has no rows yet from which to infer its columns (topic=`{topic}`)")
    return types


def quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def flink_table(topic: str, types: Mapping[str, str], time: str | None, kafka: str) -> str:
    """Returns Flink's CREATE TABLE statement for a topic of JSON messages.

    Args:
        time: The column that holds the event time as ISO 8601 text, or None to use the time of the message.
        kafka: The address at which a broker accepts Kafka clients.

    Raises:
        InvalidArgument: `time` is not a text column.
    """
    if time is not None and types.get(time) != "VARCHAR":
        raise InvalidArgument(
            f"the time must be a column with ISO 8601 text (column=`{time}` type=`{types.get(time)}` "
            f"columns=`{', '.join(types)}`)"
        )
    if time is not None:
        types = {**types, time: "TIMESTAMP"}
    columns = FLINK.columns(types)
    if time is None:
        time = TIME
        columns.append(f"{quoted(TIME)} TIMESTAMP_LTZ(3) METADATA FROM 'timestamp' VIRTUAL")
    columns.append(f"WATERMARK FOR {quoted(time)} AS {quoted(time)} - INTERVAL '10' SECOND")
    options = {
        "connector": "kafka",
        "topic": topic,
        "properties.bootstrap.servers": kafka,
        "scan.startup.mode": "earliest-offset",
        "format": "json",
        "json.timestamp-format.standard": "ISO-8601",
    }
    listed = ",\n".join(f"  {_text(name)} = {_text(value)}" for name, value in options.items())
    return f"CREATE TABLE {quoted(topic)} (\n  " + ",\n  ".join(columns) + f"\n) WITH (\n{listed}\n);"


def _text(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"
