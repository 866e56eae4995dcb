"""Native clients send and receive values with schemas."""

import asyncio
import json
import math
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, Field

import magnetar.client.sync
from magnetar.client import (
    EARLIEST,
    LATEST,
    Client,
    ClusterUnavailable,
    InvalidArgument,
    Schema,
    SchemaMismatch,
    connect,
)
from magnetar.client._schema import deserializer
from magnetar.client._schema.codecs import AvroValues, JsonValues, WriterSchema, _as_text, values_of
from magnetar.client._schema.deserializer import SchemaReader
from magnetar.client.schema import prefix_of
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.schema_records import Compatibility, SchemaType
from magnetar.schema_registry.compatibility import canonical, problems
from magnetar.schema_registry.schema_text import SchemaText
from magnetar.v1.admin_pb2 import CreateSubscriptionRequest
from testing.broker_world import KEYSPACE, Cluster, eventually


class Order(BaseModel):
    id: int
    coupon: str | None = Field(default=None, alias="code")


def avro(**types: Any) -> Schema:
    fields = [{"name": name, "type": type, "default": 0} for name, type in types.items()]
    return Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))


@pytest.fixture
async def client(cluster: Cluster) -> AsyncIterator[Client]:
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    broker = await cluster.start_broker()
    async with connect(broker.address) as client:
        yield client


async def read(client: Client, topic: str, schema: Any) -> list[Any]:
    async with client.reader(topic, stop=LATEST, schema=schema) as reader:
        return [message.value async for message in reader]


async def test_every_way_to_send_takes_objects_and_every_way_to_receive_has_them(client: Client) -> None:
    async with client.producer("orders", schema=Order) as producer:
        await producer.send(Order(id=1, code="x"))
        await producer.send({"id": 2})
        await producer.send_nowait(Order(id=3))
        await producer.send_many([Order(id=4), {"id": 5}], keys=["a", "b"])
    assert await read(client, "orders", Order) == [Order(id=1, code="x"), *(Order(id=number) for number in range(2, 6))]
    async with client.queue_consumer("orders", subscription="q", start=EARLIEST, schema=Order) as queue:
        message = await queue.receive()
        assert message.payload == prefix_of(1) + b'{"id":1,"code":"x"}'
        assert message.value is message.value
        assert message.copy().value == Order(id=1, code="x")
        assert [one.value.id for one in await queue.receive_batch(1)] == [2]
    async with client.stream_consumer("orders", subscription="s", start=EARLIEST, schema=Schema.json("{}")) as stream:
        columns = await anext(aiter(stream.batches()))
        assert columns.values[0] == {"id": 1, "code": "x"}


async def test_a_scheduled_value_is_written_with_its_schema(client: Client) -> None:
    from datetime import timedelta

    async with client.producer("orders", schema=Order) as producer:
        await producer.send(Order(id=1), deliver_after=timedelta(days=1))
    assert await read(client, "orders.later", Order) == [Order(id=1)]


async def test_a_reader_with_a_newer_schema_reads_what_was_written_before(client: Client) -> None:
    async with client.producer("orders", schema=avro(id="int")) as producer:
        await producer.send({"id": 7})
    async with client.producer("orders", schema=avro(id="long", count="long")) as producer:
        await producer.send({"id": 8, "count": 2})
    assert await read(client, "orders", avro(id="long", count="long")) == [{"id": 7, "count": 0}, {"id": 8, "count": 2}]
    assert await read(client, "orders", Order) == [Order(id=7), Order(id=8)]


async def test_a_consumer_takes_values_of_any_schema(client: Client) -> None:
    for schema in (avro(id="int"), Order):
        async with client.producer(f"orders-{schema is Order}", schema=schema) as producer:
            await producer.send({"id": 7})
        assert (await read(client, f"orders-{schema is Order}", Schema.any()))[0]["id"] == 7
    with pytest.raises(InvalidArgument, match="for consumers"):
        client.producer("orders", schema=Schema.any())


SHOP = """
syntax = "proto3";
import "google/protobuf/duration.proto";
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
import "parts.proto";
message Sale {
  message Line { map<int32, string> notes = 1; }
  message Sum { double total = 1; }
  int64 id = 1;
  optional string code = 2;
  Kind kind = 3;
  repeated Kind kinds = 4;
  map<bool, Part> parts = 5;
  google.protobuf.Timestamp sold_at = 6;
  google.protobuf.Int32Value points = 7;
  google.protobuf.Duration took = 8;
  Sale before = 9;
}
enum Kind { NONE = 0; GIFT = 1; }
message Other { string name = 1; }
"""
PARTS = 'syntax = "proto3"; message Part { bytes picture = 1; }'


def test_protobuf_becomes_dicts_without_a_compiler() -> None:
    writer = WriterSchema(Schema.protobuf(SHOP), {"parts.proto": Schema.protobuf(PARTS)})
    values = values_of(Schema.any())
    sale = values.decoded(
        writer, bytes.fromhex("00 0807 1801 220201 05 2a07 0801 1203 0a01 ff 3206 0880 8bd2 bb06 3a02 0805")
    )
    assert sale == {
        "id": 7,
        "code": None,
        "kind": "GIFT",
        "kinds": ["GIFT", "5"],  # A newer writer knows more of them.
        "parts": {"true": {"picture": b"\xff"}},
        "sold_at": datetime(2025, 1, 1, tzinfo=UTC),
        "points": 5,
        "took": None,
        "before": None,
    }
    assert values.decoded(writer, bytes.fromhex("02 02 0a01 78")) == {"name": "x"}
    assert values.decoded(writer, bytes.fromhex("04 00 00 0a05 0801 1201 79")) == {"notes": {"1": "y"}}
    assert values.decoded(writer, bytes.fromhex("04 00 02")) == {"total": 0.0}
    assert values_of(Order).decoded(writer, bytes.fromhex("00 0807 120178")) == Order(id=7, code="x")


@pytest.mark.parametrize(
    "data", ["", "02", "01 00", "02 08", "02 01", "04 00 08", "ff ff ff ff ff ff", "fe 01 00", "00 ff"]
)
def test_wrong_protobuf_ends_no_consumer(data: str) -> None:
    writer = WriterSchema(Schema.protobuf(SHOP), {"parts.proto": Schema.protobuf(PARTS)})
    with pytest.raises(SchemaMismatch, match="does not fit its Protobuf schema"):
        values_of(Schema.any()).decoded(writer, bytes.fromhex(data))


async def test_a_protobuf_class_is_registered_with_the_files_that_it_imports(client: Client) -> None:
    assert any(one.name.startswith("magnetar/") for one in CreateSubscriptionRequest.DESCRIPTOR.file.dependencies)
    sent = CreateSubscriptionRequest(topic="a", mark=b"\xff")
    for _ in range(2):
        async with client.producer("requests", schema=CreateSubscriptionRequest) as producer:
            await producer.send(sent)
    assert await read(client, "requests", CreateSubscriptionRequest) == [sent, sent]
    assert (await read(client, "requests", Schema.any()))[0]["mark"] == b"\xff"
    assert await client.admin.schemas.check("requests-value", CreateSubscriptionRequest) == []
    assert {one.versions for one in await client.admin.schemas.list()} == {1}


async def test_a_topic_can_get_another_type_of_event(client: Client) -> None:
    @dataclass
    class Refund:
        reason: str

    for schema, value in ((Order, Order(id=1)), (Order | Refund, Refund("late"))):
        async with client.producer("orders", schema=schema) as producer:
            await producer.send(value)
    assert await read(client, "orders", Order | Refund) == [Order(id=1), Refund("late")]


async def test_a_schema_that_does_not_fit_opens_no_producer(client: Client) -> None:
    class Changed(BaseModel):
        id: str

    async with client.producer("orders", schema=Order):
        pass
    with pytest.raises(SchemaMismatch, match="field id: the type changed from integer to string"):
        async with client.producer("orders", schema=Changed):
            pass


@pytest.mark.parametrize(
    ("schema", "value", "field"),
    [
        (Order, {"id": "x"}, "id: Input should be a valid integer"),
        (Order, b"bytes", "neither Order nor a dict"),
        (avro(id="long"), {"id": "x"}, "id: expected a 64-bit integer"),
        (Schema.json('{"properties": {"id": {"type": "integer"}}}'), {"id": "x"}, r"\$.id"),
        (Schema.json("{}"), {"id": float("nan")}, "JSON"),
    ],
)
async def test_a_value_that_does_not_fit_is_not_sent(client: Client, schema: Any, value: Any, field: str) -> None:
    async with client.producer("orders", schema=schema) as producer:
        for send in (producer.send(value), producer.send_many([value])):
            with pytest.raises(SchemaMismatch, match=field):
                await send
    assert await read(client, "orders", schema) == []


async def test_payloads_without_a_known_schema_end_no_consumer(client: Client) -> None:
    async with client.producer("orders") as plain, client.producer("orders", schema=Order) as producer:
        for payload in (b"plain", b"", prefix_of(99) + b"{}", prefix_of(1) + b"{", prefix_of(1) + b'{"id": 1}'):
            await plain.send(payload)
        await producer.send(Order(id=2))
    found = []
    async with client.reader("orders", stop=LATEST, schema=Order) as reader:
        async for message in reader:
            try:
                found.append(message.value.id)
            except SchemaMismatch as mismatch:
                found.append(str(mismatch))
    assert found[:2] == ["the payload was written without a schema: use message.payload"] * 2
    assert found[2] == "the payload's schema is unknown: use message.payload (schema_id=`99`)"
    assert found[4:] == [1, 2]
    with pytest.raises(InvalidArgument, match="schema="):
        await read(client, "orders", None)


NODE = {"type": "record", "name": "Node", "fields": [{"name": "next", "type": ["null", "Node"]}]}


def decoded(schema: Any, data: bytes, named: Any = None) -> Any:
    return values_of(Schema.any()).decoded(WriterSchema(Schema.avro(json.dumps(schema)), named or {}), data)


def test_a_payload_that_is_nested_without_end_ends_no_process() -> None:
    assert decoded(NODE, b"\2\2\0") == {"next": {"next": {"next": None}}}
    itself = {"type": "record", "name": "Node", "fields": [{"name": "next", "type": "Node"}]}
    used = {"Node": Schema.avro(json.dumps(NODE))}
    for schema, data, named in ((NODE, b"\2" * 50_000, {}), (itself, b"", {}), ("Node", b"\2" * 50_000, used)):
        with pytest.raises(SchemaMismatch):
            decoded(schema, data, named)


def test_an_array_has_no_more_items_than_its_payload_has_bytes() -> None:
    tree = {"type": "record", "name": "Tree", "fields": [{"name": "parts", "type": {"type": "array", "items": "Tree"}}]}
    assert decoded(tree, b"\2\0\0") == {"parts": [{"parts": []}]}
    nothing = {"type": "record", "name": "Nothing", "fields": [{"name": "a", "type": "null"}]}
    for items in ("null", nothing, {"type": "fixed", "name": "F", "size": 0}):
        with pytest.raises(SchemaMismatch, match="any length"):
            decoded({"type": "array", "items": items}, b"\x80\x08\0")


def test_a_fixed_type_of_size_0_takes_no_bytes() -> None:
    empty = {"type": "fixed", "name": "Empty", "size": 0}
    types = {"a": ["null", {"type": "map", "values": empty}], "b": "Empty", "c": "int"}
    record = {"type": "record", "name": "R", "fields": [{"name": name, "type": kind} for name, kind in types.items()]}
    for schema, value, data in ((empty, b"", b""), (record, {"a": {"k": b""}, "b": b"", "c": 3}, b"\2\2\2k\0\6")):
        own = Schema.avro(json.dumps(schema))
        assert values_of(own).encoded(value) == data
        assert decoded(schema, data) == values_of(own).decoded(WriterSchema(own, {}), data) == value


@pytest.mark.parametrize(
    ("schema", "data", "value"),
    [
        ("Node", b"\0", {"next": None}),
        (["null", "Node"], b"\2\0", {"next": None}),
        ({"type": "array", "items": "Node"}, b"\2\0\0", [{"next": None}]),
        ({"type": "map", "values": "Node"}, b"\2\2k\0\0", {"k": {"next": None}}),
    ],
)
def test_a_schema_that_is_no_record_can_refer_to_other_schemas(schema, data, value) -> None:
    own, used = Schema.avro(json.dumps(schema)), {"Node": Schema.avro(json.dumps(NODE))}
    assert decoded(schema, data, used) == AvroValues(own, used).decoded(WriterSchema(own, used), data) == value
    assert AvroValues(own, used).encoded(value) == data


def test_a_decimal_number_has_a_limit() -> None:
    """A megabyte would take minutes, in which its consumer does nothing else."""
    money = {"type": "bytes", "logicalType": "decimal", "precision": 8, "scale": 2}
    fixed = {"type": "fixed", "name": "Money", "size": 2, "logicalType": "decimal", "precision": 4, "scale": 2}
    whole = {"type": "record", "name": "Order", "fields": [{"name": "a", "type": money}, {"name": "b", "type": fixed}]}
    own = values_of(Schema.avro(json.dumps(whole)))
    data = own.encoded({"a": Decimal("12.34"), "b": Decimal("-0.50")})
    writer = WriterSchema(own.schema, {})
    for values in (own, values_of(Schema.any())):
        assert values.decoded(writer, data) == {"a": Decimal("12.34"), "b": Decimal("-0.50")}
    with pytest.raises(SchemaMismatch, match="more than 4096 bytes"):
        decoded(money, b"\x82\x40" + bytes(4097))


def test_a_local_timestamp_is_printed_without_a_time_zone() -> None:
    local, utc = ({"type": "long", "logicalType": f"{kind}timestamp-millis"} for kind in ("local-", ""))
    shown = [json.dumps(decoded(schema, b"\0"), default=_as_text) for schema in (local, utc)]
    assert shown == ['"1970-01-01T00:00:00"', '"1970-01-01T00:00:00Z"']


async def test_blocking_clients_do_the_same(client: Client) -> None:
    address = client._entered().brokers.preferred

    def work() -> list[Order]:
        with magnetar.client.sync.connect(address) as blocking:
            with blocking.producer("orders", schema=Order) as producer:
                producer.send(Order(id=1))
                producer.send_nowait(Order(id=2)).result()
                with pytest.raises(SchemaMismatch):
                    producer.send_nowait({"id": "x"})
            assert [one.subject for one in blocking.admin.schemas.list()] == ["orders-value"]
            with blocking.reader("orders", stop=LATEST, schema=Order) as reader:
                return [message.value for message in reader]

    assert await asyncio.to_thread(work) == [Order(id=1), Order(id=2)]


async def test_messages_wait_until_their_schemas_were_read() -> None:
    """The first attempt meets a cluster that does not answer."""
    responses: list[Any] = [ClusterUnavailable("no answer"), {1: (Schema.json("{}"), {})}]
    changed, failures = asyncio.Event(), []

    class Registry:
        async def _by_id(self, ids: set[int]) -> Any:
            assert ids == {1}
            response = responses.pop(0)
            if isinstance(response, Exception):
                raise response
            return response

    class Batch:
        payloads = (prefix_of(1) + b"{}", b"plain")
        decode: Any = None

    reader = SchemaReader(Order, Registry(), changed.set, failures.append)  # type: ignore[arg-type]
    batch: Any = Batch()
    while responses:
        assert not reader.has_schemas(batch)
        assert not reader.has_schemas(batch)  # It is being read.
        await changed.wait()
        changed.clear()
    assert [str(failure) for failure in failures] == ["no answer"]
    assert reader.has_schemas(batch)
    assert batch.decode is not None


async def test_a_schema_that_is_registered_later_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deserializer, "MISSING_S", 0.0)
    responses: list[Any] = [{}, {1: (Schema.json("{}"), {})}]

    class Registry:
        async def _by_id(self, _ids: set[int]) -> Any:
            return responses.pop(0)

    class Batch:
        payloads = (prefix_of(1) + b'{"id": 1}',)
        decode: Any = None

    reader = SchemaReader(Order, Registry(), lambda: None, lambda failure: None)  # type: ignore[arg-type]
    batch: Any = Batch()
    await eventually(lambda: reader.has_schemas(batch) and not responses)
    assert batch.decode(batch.payloads[0]) == Order(id=1)


def test_a_number_that_json_does_not_have_is_refused_if_consumers_could_not_read_it() -> None:
    class Point(BaseModel):
        x: float
        y: float | None = None

    values = values_of(Point)
    assert values.encoded(Point(x=1)) == b'{"x":1.0,"y":null}'
    with pytest.raises(SchemaMismatch, match="y: inf would be read as None"):
        values.encoded(Point(x=1, y=math.inf))
    with pytest.raises(SchemaMismatch, match="x: Input should be a valid number"):
        values.encoded(Point(x=math.nan))

    class Line(BaseModel):
        points: list[Point]

    with pytest.raises(SchemaMismatch, match=r"points.0.x: Input should be a valid number"):
        values_of(Line).encoded(Line(points=[Point(x=math.nan)]))


def test_a_wrong_default_in_the_schema_of_a_writer_keeps_nothing_from_being_read() -> None:
    writer = Schema.avro('{"type": "record", "name": "A", "fields": [{"name": "n", "type": "long", "default": "0"}]}')
    assert values_of(Schema.any()).decoded(WriterSchema(writer, {}), b"\2") == {"n": 1}


async def test_messages_with_more_schemas_than_are_remembered_are_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    """As those of a topic without schemas, whose payloads begin with a zero byte."""
    monkeypatch.setattr(deserializer, "IDS_MAX", 2)
    arrived = asyncio.Event()

    class Registry:
        async def _by_id(self, _ids: set[int]) -> Any:
            return {}

    class Batch:
        decode: Any = None

        def __init__(self, *ids: int) -> None:
            self.payloads = tuple(map(prefix_of, ids))

    reader = SchemaReader(Order, Registry(), arrived.set, lambda failure: None)  # type: ignore[arg-type]
    batches: list[Any] = [Batch(1, 2), Batch(2, 3, 4, 5)]
    for batch in batches:
        assert not reader.has_schemas(batch)
        await arrived.wait()
        arrived.clear()
        assert reader.has_schemas(batch)


@pytest.mark.parametrize(("types", "value"), [(["string", "bytes"], b"\xff"), (["bytes", "string"], "text")])
def test_a_value_of_several_types_keeps_its_own_beside_a_decimal_number(types: list[str], value: Any) -> None:
    number = {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 1}
    fields = [{"name": "value", "type": types}, {"name": "price", "type": number}]
    values = values_of(Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields})))
    order = {"value": value, "price": Decimal("1.5")}
    assert values.decoded(WriterSchema(values.schema, {}), values.encoded(order)) == order


def test_no_schema_makes_a_server_or_client_fetch_something() -> None:
    with socket.create_server(("127.0.0.1", 0)) as there:
        there.setblocking(False)
        text = json.dumps({"$ref": f"http://127.0.0.1:{there.getsockname()[1]}/order.json"})
        schema = SchemaText(SchemaType.JSON, text)
        assert canonical(schema)
        assert problems(Compatibility.FULL, schema, SchemaText(SchemaType.JSON, "{}"))
        with pytest.raises(SchemaMismatch):
            JsonValues(Schema.json(text)).encoded({})
        with pytest.raises(BlockingIOError):
            there.accept()
