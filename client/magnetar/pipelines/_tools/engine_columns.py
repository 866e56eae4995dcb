"""Columns of a topic as the SQL of other engines has them. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import duckdb
from duckdb.sqltypes import DuckDBPyType

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._model.functions import InputRow

KEY, TIME, SHARD, OFFSET, PAYLOAD = "_key", "_time", "_shard", "_offset", "_payload"
"""Columns that belong to the message, beside those of its payload."""


class TypeNames(NamedTuple):
    """How an engine names types. struct: the word before the names, and what is between a name and its type."""

    names: Mapping[str, str]
    struct: str
    separator: str

    def columns(self, types: Mapping[str, str]) -> list[str]:
        """`name` TYPE for each column. types: name -> DuckDB's type."""
        return [f"{quoted(name)} {self._type(duckdb.type(type))}" for name, type in types.items()]

    def _type(self, type: DuckDBPyType) -> str:
        parts: Any = type.children if type.id in ("decimal", "list", "struct") else []
        match type.id:
            case "decimal":
                return "DECIMAL({}, {})".format(*(value for _, value in parts))
            case "list":
                return f"ARRAY<{self._type(parts[0][1])}>"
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
    """Name -> DuckDB's type, from the first rows. Raises InvalidArgument."""
    if any(row.sent is not None for row in first):
        raise InvalidArgument(
            f"its messages begin with the id of a schema, and other engines read plain JSON here: topic=`{topic}`"
        )
    types = find_columns(row.payload for row in first).types
    if not types:
        raise InvalidArgument(f"the first rows decide about the columns, and it has none yet: topic=`{topic}`")
    return types


def quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def flink_table(topic: str, types: Mapping[str, str], time: str | None, kafka: str) -> str:
    """CREATE TABLE for a topic with JSON.

    time    column with the event time as ISO 8601 text; None: that of the message
    kafka   address of a broker for Kafka clients

    Raises InvalidArgument.
    """
    if time is not None and types.get(time) != "VARCHAR":
        raise InvalidArgument(
            f"the time is a column with ISO 8601 text: column=`{time}` type=`{types.get(time)}` "
            f"columns=`{', '.join(types)}`"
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
