"""Hypothesis strategies for schemas and their rows, in each format that pipelines read.

Example:
    @given(tables("avro"))
    def test_rows_arrive(table):
        await table.publish(client, "orders")  # Or `table.arrow()`, which is what a sink receives.
        assert comparable(read_back()) == comparable(table.rows)
"""

import json
import math
import os
import tempfile
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pyarrow as pa
from hypothesis import strategies as st

from magnetar.client import Client, Schema
from magnetar.client.schema import prefix_of
from magnetar.pipelines._model.json_values import to_json
from magnetar.pipelines._state.result_columns import to_table

FORMATS = ("plain", "json", "avro", "protobuf")

TIMEOUT_S = 120 * int(os.environ.get("EXAMPLES_FACTOR", "1"))
"""The time limit of a test whose number of examples EXAMPLES_FACTOR multiplies."""

TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=8)
INTEGERS = st.integers(-(2**63), 2**63 - 1)
NAIVE = st.datetimes().map(lambda one: one.replace(fold=0))
FINITE = st.floats(allow_nan=False, allow_infinity=False)
UNTYPED = st.recursive(
    st.booleans() | INTEGERS | FINITE | TEXT,
    lambda inner: st.lists(inner | st.none(), max_size=2) | st.dictionaries(TEXT, inner | st.none(), max_size=2),
    max_leaves=4,
)


class Scalar(NamedTuple):
    """A type without parts, with its name in DuckDB and its definition in each format that has it."""

    sql: str
    values: st.SearchStrategy[Any]
    formats: dict[str, Any]


class Nested(NamedTuple):
    """A "list" or a "map" with one part, or a "struct" with several."""

    kind: str
    parts: dict[str, Scalar | Nested]

    @property
    def item(self) -> Scalar | Nested:
        return self.parts[""]

    @property
    def sql(self) -> str:
        if self.kind == "struct":
            return f"STRUCT({', '.join(f'{name} {part.sql}' for name, part in self.parts.items())})"
        return f"{self.item.sql}[]" if self.kind == "list" else f"MAP(VARCHAR, {self.item.sql})"


def _logical(type: str, name: str, **more: int) -> dict[str, Any]:
    return {"type": type, "logicalType": name, **more}


def _text(format: str) -> dict[str, str]:
    return {"type": "string", "format": format}


def _decimals(digits: int, scale: int) -> st.SearchStrategy[Decimal]:
    return st.integers(1 - 10**digits, 10**digits - 1).map(lambda number: Decimal(f"{number}e-{scale}"))


SCALARS = [
    Scalar("BIGINT", INTEGERS, {"json": {"type": "integer"}, "avro": "long", "protobuf": "sint64"}),
    Scalar("UBIGINT", st.integers(0, 2**64 - 1), {"protobuf": "uint64"}),
    Scalar("DOUBLE", st.floats(), {"avro": "double", "protobuf": "double"}),
    Scalar("DOUBLE", FINITE, {"json": {"type": "number"}}),
    Scalar("BOOLEAN", st.booleans(), {"json": {"type": "boolean"}, "avro": "boolean", "protobuf": "bool"}),
    Scalar("VARCHAR", TEXT, {"json": {"type": "string"}, "avro": "string", "protobuf": "string"}),
    Scalar("BLOB", st.binary(max_size=6), {"avro": "bytes", "protobuf": "bytes"}),
    Scalar("DECIMAL(10,2)", _decimals(10, 2), {"avro": _logical("bytes", "decimal", precision=10, scale=2)}),
    Scalar("DECIMAL(38,18)", _decimals(38, 18), {"avro": _logical("bytes", "decimal", precision=38, scale=18)}),
    Scalar("DECIMAL(38,9)", _decimals(29, 9), {"json": {"anyOf": [{"type": "number"}, _text("decimal")]}}),
    Scalar("DATE", st.dates(), {"json": _text("date"), "avro": _logical("int", "date")}),
    Scalar("TIME", st.times().map(lambda one: one.replace(fold=0)), {"avro": _logical("long", "time-micros")}),
    Scalar("TIMESTAMP", NAIVE, {"avro": _logical("long", "local-timestamp-micros")}),
    Scalar(
        "TIMESTAMPTZ",
        NAIVE.map(lambda one: one.replace(tzinfo=UTC)),
        {
            "json": _text("date-time"),
            "avro": _logical("long", "timestamp-micros"),
            "protobuf": "google.protobuf.Timestamp",
        },
    ),
    Scalar("UUID", st.uuids(), {"json": _text("uuid"), "avro": _logical("string", "uuid")}),
    Scalar("JSON", UNTYPED, {"json": {}}),
]


def _struct(parts: list[Scalar | Nested]) -> Nested:
    return Nested("struct", {f"f{index}": part for index, part in enumerate(parts)})


def types(format: str, depth: int = 2) -> st.SearchStrategy[Scalar | Nested]:
    """Generates the types of a format. Plain JSON has all types, because its columns can be declared."""
    scalars = st.sampled_from([one for one in SCALARS if format == "plain" or format in one.formats])
    if not depth:
        return scalars
    inner = types(format, depth - 1)
    structs = st.lists(inner, min_size=1, max_size=3).map(_struct)
    items = inner.map(lambda one: _struct([one]) if format == "protobuf" and isinstance(one, Nested) else one)
    containers = st.builds(lambda kind, item: Nested(kind, {"": item}), st.sampled_from(["list", "map"]), items)
    return scalars | structs | containers


def values(type: Scalar | Nested, format: str, *, nullable: bool = True) -> st.SearchStrategy[Any]:
    """Generates the values of a type. Protobuf has no null lists, maps or items."""
    if isinstance(type, Scalar):
        found = type.values
    elif type.kind == "struct":
        found = st.fixed_dictionaries({name: values(part, format) for name, part in type.parts.items()})
    else:
        item = values(type.item, format, nullable=format != "protobuf")
        found = st.lists(item, max_size=2) if type.kind == "list" else st.dictionaries(TEXT, item, max_size=2)
        nullable = nullable and format != "protobuf"
    return st.one_of(found, found.map(lambda value: value), st.none()) if nullable else found


class Table(NamedTuple):
    """Rows with their type, which is a struct."""

    format: str
    type: Nested
    rows: list[dict[str, Any]]

    @property
    def columns(self) -> dict[str, str]:
        """The DuckDB type of each column."""
        return {name: part.sql for name, part in self.type.parts.items()}

    def arrow(self) -> pa.Table:
        """Returns the rows as a sink receives them."""
        return to_table(self.columns, [to_json(row) for row in self.rows])

    async def publish(self, client: Client, topic: str) -> None:
        """Registers the schema and publishes the rows."""
        schema, rows = None, list[Any]()
        if self.format == "avro":
            schema, rows = Schema.avro(json.dumps(_avro(self.type, count()))), self.rows
        elif self.format == "json":
            schema = Schema.json(json.dumps(_json(self.type)))
            rows = [json.loads(json.dumps(row, default=_as_text)) for row in self.rows]
        elif self.format == "plain":
            rows = [json.dumps(row, default=_as_text).encode() for row in self.rows]
        else:
            text = f'syntax = "proto3"; import "google/protobuf/timestamp.proto"; {_protobuf(self.type, "Row")}'
            registered = await client.admin.schemas.register(f"{topic}-value", Schema.protobuf(text))
            message = _compiled(text)
            prefix = prefix_of(registered.id) + b"\0"
            rows = [prefix + message(**_for_protobuf(row)).SerializeToString() for row in self.rows]
        async with client.producer(topic, schema=schema) as producer:
            await producer.send_many(rows)


@st.composite
def tables(draw: st.DrawFn, format: str, depth: int = 2) -> Table:
    """Generates a table. Its first column is an integer that is never null."""
    columns = _struct([SCALARS[0], *draw(st.lists(types(format, depth), min_size=3, max_size=6))])
    rows = draw(st.lists(values(columns, format, nullable=False), min_size=1, max_size=4))
    return Table(format, columns, [{**row, "f0": number} for number, row in enumerate(rows)])


def comparable(value: Any) -> Any:
    """Returns a value in a form in which NaN equals NaN, and True differs from 1."""
    if isinstance(value, dict):
        return {key: comparable(one) for key, one in value.items()}
    if isinstance(value, list):
        return list(map(comparable, value))
    if isinstance(value, float) and math.isnan(value):
        return "float", "NaN"
    return ("bool", value) if isinstance(value, bool) else value


def restored(type: Scalar | Nested, value: Any, *, from_message: bool) -> Any:
    """Converts a value from a database, or from a message parsed with `parse_float=Decimal`, to its generated form."""
    if value is None:
        return None
    if isinstance(type, Nested):
        if type.kind == "list":
            return [restored(type.item, one, from_message=from_message) for one in value]
        parts = type.parts if type.kind == "struct" else dict.fromkeys(value, type.item)
        return {name: restored(parts[name], one, from_message=from_message) for name, one in value.items()}
    if type.sql == "JSON":
        return json.loads(json.dumps(value, default=float) if from_message else value)
    return _PARSERS[type.sql](value) if from_message and type.sql in _PARSERS else value


_PARSERS: dict[str, Any] = {
    "DOUBLE": float,
    "BLOB": bytes.fromhex,
    "DATE": date.fromisoformat,
    "TIME": time.fromisoformat,
    "TIMESTAMP": lambda text: datetime.fromisoformat(text.removesuffix("Z")),
    "TIMESTAMPTZ": datetime.fromisoformat,
    "UUID": UUID,
    **dict.fromkeys(("DECIMAL(10,2)", "DECIMAL(38,18)", "DECIMAL(38,9)"), Decimal),
}


def _as_text(value: object) -> str:
    if isinstance(value, date | time):
        return value.isoformat()
    return value.hex() if isinstance(value, bytes) else str(value)


def _avro(type: Scalar | Nested, numbers: Iterator[int]) -> Any:
    if isinstance(type, Scalar):
        return type.formats["avro"]
    parts = {name: ["null", _avro(part, numbers)] for name, part in type.parts.items()}
    if type.kind == "struct":
        fields = [{"name": name, "type": part} for name, part in parts.items()]
        return {"type": "record", "name": f"Record{next(numbers)}", "fields": fields}
    return {"type": "array", "items": parts[""]} if type.kind == "list" else {"type": "map", "values": parts[""]}


def _json(type: Scalar | Nested) -> Any:
    if isinstance(type, Scalar):
        return type.formats["json"]
    parts = {name: {"anyOf": [_json(part), {"type": "null"}]} for name, part in type.parts.items()}
    if type.kind == "struct":
        return {"type": "object", "properties": parts}
    kind, keyword = ("array", "items") if type.kind == "list" else ("object", "additionalProperties")
    return {"type": kind, keyword: parts[""]}


def _protobuf(struct: Nested, name: str) -> str:
    lines = []
    for number, (field, part) in enumerate(struct.parts.items(), 1):
        kind = part.kind if isinstance(part, Nested) else "scalar"
        item = part.item if isinstance(part, Nested) and kind != "struct" else part
        type = item.formats["protobuf"] if isinstance(item, Scalar) else f"{name}{number}"
        if isinstance(item, Nested):
            lines.append(_protobuf(item, type))
        label = {"list": f"repeated {type}", "map": f"map<string, {type}>"}.get(kind, f"optional {type}")
        lines.append(f"{label} {field} = {number};")
    return f"message {name} {{ {' '.join(lines)} }}"


def _for_protobuf(value: Any) -> Any:
    """Replaces datetimes by the fields of a Timestamp. The library does not accept a datetime as a value of a map."""
    if isinstance(value, datetime):
        seconds = (value - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(seconds=1)
        return {"seconds": seconds, "nanos": value.microsecond * 1000}
    if isinstance(value, dict):
        return {name: _for_protobuf(one) for name, one in value.items()}
    return list(map(_for_protobuf, value)) if isinstance(value, list) else value


def _compiled(text: str) -> Any:
    """Returns the class of the message `Row`, compiled by protoc."""
    import grpc_tools.protoc
    from google.protobuf import descriptor_pb2, message_factory

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "row.proto").write_text(text)
        included = Path(grpc_tools.protoc.__file__).with_name("_proto")
        arguments = [f"-I{folder}", f"-I{included}", "--include_imports", f"-o{folder}/row.pb", "row.proto"]
        assert grpc_tools.protoc.main(["protoc", *arguments]) == 0
        files = descriptor_pb2.FileDescriptorSet.FromString(Path(folder, "row.pb").read_bytes())
    return message_factory.GetMessages(list(files.file))["Row"]
