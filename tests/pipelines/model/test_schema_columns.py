"""Columns from schemas, before the first message has come."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from magnetar.client import EARLIEST, LATEST, Schema, connect
from magnetar.client.schema import prefix_of
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model import schema_columns
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.value_types import NESTING_MAX
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.preview import find_pipeline_columns
from testing.forked_standalone import standalone

PATIENCE_S = 60.0


def types_in(schema, **named):
    return dict(find_columns([], registered=columns_in(schema, named)).types)


def avro(*fields, **more):
    return Schema.avro(json.dumps({"type": "record", "name": "Sale", "fields": fields, **more}))


def test_avro_has_types_for_all_columns():
    schema = avro(
        {"name": "id", "type": "long"},
        {"name": "price", "type": ["null", "double"]},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}},
        {"name": "day", "type": {"type": "int", "logicalType": "date"}},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}},
        {"name": "huge", "type": {"type": "bytes", "logicalType": "decimal", "precision": 50}},
        {"name": "kind", "type": {"type": "enum", "name": "Kind", "symbols": ["A"]}},
        {"name": "kinds", "type": {"type": "array", "items": "Kind"}},
        {"name": "by", "type": {"type": "record", "name": "a.User", "fields": [{"name": "next", "type": ["User"]}]}},
        {"name": "other", "type": ["string", "long"]},
        {"name": "shop", "type": "b.Shop"},
        {"name": "labels", "type": {"type": "map", "values": "string"}},
        namespace="shop",
    )
    found = types_in(schema, **{"b.Shop": avro({"name": "town", "type": "string"}, name="Shop", namespace="b")})
    assert found.pop("by").startswith('STRUCT("next" STRUCT("next" ')
    assert found == {
        "id": "BIGINT",
        "price": "DOUBLE",
        "at": "TIMESTAMP WITH TIME ZONE",
        "day": "DATE",
        "total": "DECIMAL(10,2)",
        "huge": "VARCHAR",
        "kind": "VARCHAR",
        "kinds": "VARCHAR[]",
        "other": "JSON",
        "shop": "STRUCT(town VARCHAR)",
        "labels": "MAP(VARCHAR, VARCHAR)",
    }


def test_json_schemas_have_types_for_what_they_say():
    """Pydantic writes them like this."""
    tree = {"type": "object", "properties": {"left": {"$ref": "#/$defs/Tree"}, "n": {"type": "integer"}}}
    properties = {
        "id": {"type": "integer"},
        "price": {"anyOf": [{"type": "number"}, {"type": "null"}]},
        "at": {"type": "string", "format": "date-time"},
        "day": {"type": ["null", "string"], "format": "date"},
        "kind": {"enum": ["a", "b"]},
        "one": {"const": 1},
        "tags": {"type": "array", "items": {"type": "string"}},
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
        "anything": True,
        "shop": {"$ref": "shop.json#/$defs/Shop"},
        "tree": {"$ref": "#/$defs/Tree"},
        "lost": {"$ref": "#/$defs/Lost"},
    }
    schema = Schema.json(json.dumps({"type": "object", "properties": properties, "$defs": {"Tree": tree}}))
    shop = {"$defs": {"Shop": {"allOf": [{"properties": {"town": {"type": "string"}}}]}}}
    found = types_in(schema, **{"shop.json": Schema.json(json.dumps(shop))})
    assert found.pop("tree").count("STRUCT") <= NESTING_MAX
    assert found == {
        "id": "BIGINT",
        "price": "DOUBLE",
        "at": "TIMESTAMP WITH TIME ZONE",
        "day": "DATE",
        "kind": "VARCHAR",
        "one": "BIGINT",
        "tags": "VARCHAR[]",
        "labels": "MAP(VARCHAR, VARCHAR)",
        "anything": "JSON",
        "shop": "STRUCT(town VARCHAR)",
        "lost": "JSON",
    }


SHOP = """
syntax = "proto3";
import "google/protobuf/duration.proto";
import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
enum Kind { NONE = 0; GIFT = 1; }
message Item { string name = 1; double price = 2; }
message Sale {
  int64 id = 1;
  optional string coupon = 2;
  Kind kind = 3;
  repeated Item items = 4;
  map<string, Item> by_name = 5;
  google.protobuf.Timestamp sold_at = 6;
  google.protobuf.Int32Value points = 7;
  google.protobuf.Struct more = 8;
  google.protobuf.Duration took = 9;
  Sale before = 10;
  bytes picture = 11;
  float weight = 12;
  repeated bool flags = 13;
}
"""


def test_protobuf_has_types_for_all_columns():
    found = types_in(Schema.protobuf(SHOP))
    assert found.pop("before").count("sold_at TIMESTAMP") < NESTING_MAX
    assert found == {
        "id": "BIGINT",
        "coupon": "VARCHAR",
        "kind": "VARCHAR",
        "items": 'STRUCT("name" VARCHAR, price DOUBLE)[]',
        "by_name": 'MAP(VARCHAR, STRUCT("name" VARCHAR, price DOUBLE))',
        "sold_at": "TIMESTAMP WITH TIME ZONE",
        "points": "BIGINT",
        "more": "JSON",
        "took": "VARCHAR",
        "picture": "BLOB",
        "weight": "DOUBLE",
        "flags": "BOOLEAN[]",
    }


def test_of_several_protobuf_messages_that_may_be_written_none_decides():
    assert types_in(Schema.protobuf("message A { optional int32 a = 1; } message B { optional string b = 1; }")) == {}


@pytest.mark.slow
def test_a_schema_that_contains_itself_many_times_ends(monkeypatch):
    monkeypatch.setattr(schema_columns, "PARTS_MAX", 500)
    branches = {str(n): {"$ref": "#"} for n in range(50)}
    assert len(types_in(Schema.json(json.dumps({"properties": branches})))) == 50
    branches = [{"name": f"f{n}", "type": "Sale"} for n in range(50)]
    assert len(types_in(avro(*branches))) == 50
    branches = " ".join(f"Sale f{n} = {n};" for n in range(1, 51))
    assert len(types_in(Schema.protobuf(f'syntax = "proto3"; message Sale {{ {branches} }}'))) == 50


@pytest.mark.parametrize("schema", [Schema.protobuf('syntax = "proto3";'), Schema.json("true"), Schema.avro('"int"')])
def test_a_schema_without_columns_leaves_them_to_the_first_rows(schema):
    assert columns_in(schema, {}).types == {}


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


def sales():
    pipeline = Pipeline("sales")
    pipeline.sql(
        "SELECT id, total * 2 AS double, day + 1 AS next, sold_at FROM sales", to="sales-out", errors="dead-letter"
    )
    return pipeline


@pytest.mark.process
async def test_a_query_runs_before_the_first_message_and_gives_up_rows_that_do_not_fit(server):
    first = [
        {"name": "id", "type": "long"},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}},
        {"name": "day", "type": {"type": "int", "logicalType": "date"}},
        {"name": "sold_at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    ]
    async with connect(server, timeout=PATIENCE_S) as client:
        async with client.producer("sales", schema=avro(*first)) as typed, client.producer("sales") as plain:
            assert (await find_pipeline_columns(client, sales())).topics["public/default/sales"] == {
                "id": "BIGINT",
                "total": "DECIMAL(10,2)",
                "day": "DATE",
                "sold_at": "TIMESTAMP WITH TIME ZONE",
            }
            run = PipelineRun(client, sales(), wait=False)
            await run.run()
            assert run.statistics.starts == 1
            sale = {
                "id": 1,
                "total": Decimal("1.25"),
                "day": date(2026, 1, 31),
                "sold_at": datetime(2026, 1, 2, tzinfo=UTC),
            }
            await typed.send(sale)
            await plain.send(b'{"id": "one"}')
        await PipelineRun(client, sales(), wait=False).run()
        async with client.reader("sales-out", start=EARLIEST, stop=LATEST) as reader:
            [result] = [json.loads(message.payload) async for message in reader]
        assert result == {"id": 1, "double": 2.5, "next": "2026-02-01", "sold_at": "2026-01-02T00:00:00Z"}
        async with client.reader("sales.sales.dead", start=EARLIEST, stop=LATEST) as reader:
            assert [message.payload async for message in reader] == [b'{"id": "one"}']

        # A new version has a column more, which a query may name before a row has it.
        coupon = {"name": "coupon", "type": ["null", "string"], "default": None}
        await client.admin.schemas.register("sales-value", avro(*first, coupon))
        changed = Pipeline("sales")
        changed.sql("SELECT coupon FROM sales", to="sales-out", errors="dead-letter")
        await PipelineRun(client, changed, wait=False).run()
        assert (await find_pipeline_columns(client, changed)).results == {"sales-out": {"coupon": "VARCHAR"}}


@pytest.mark.process
async def test_a_query_reads_protobuf(server):
    async with connect(server, timeout=PATIENCE_S) as client:
        shop = await client.admin.schemas.register("shop-value", Schema.protobuf(SHOP))
        async with client.producer("shop") as producer:
            sale = "02 02 0807180122030a0161320608818bd2bb06"  # The second message of the schema.
            await producer.send(prefix_of(shop.id) + bytes.fromhex(sale))
        pipeline = Pipeline("shop")
        pipeline.sql(
            "SELECT id + 1 AS id, kind, items[1].name AS first, sold_at + INTERVAL 1 DAY AS at FROM shop", to="out"
        )
        await PipelineRun(client, pipeline, wait=False).run()
        async with client.reader("out", start=EARLIEST, stop=LATEST) as reader:
            [result] = [json.loads(message.payload) async for message in reader]
    assert result == {"id": 8, "kind": "GIFT", "first": "a", "at": "2025-01-02T00:00:01Z"}
