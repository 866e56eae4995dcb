"""The serialisers of confluent-kafka with the schema registry."""

import asyncio
import json

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.message_factory import GetMessageClass

import magnetar.client
from magnetar.v1.common_pb2 import Range
from magnetar.wire.protobuf.files import file_of

PATIENCE_S = 30.0
PROTOBUF = {"use.deprecated.format": False}


def order(type: str) -> str:
    return json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": type}]})


AVRO = order("long")
JSON = json.dumps({"title": "Order", "type": "object", "properties": {"id": {"type": "integer"}}})

FORMATS = {
    "avro": (lambda c: AvroSerializer(c, AVRO), lambda c: AvroDeserializer(c), {"id": 7}),
    "json": (lambda c: JSONSerializer(JSON, c), lambda c: JSONDeserializer(JSON, schema_registry_client=c), {"id": 7}),
    "protobuf": (
        lambda c: ProtobufSerializer(Range, c, PROTOBUF),
        lambda c: ProtobufDeserializer(Range, PROTOBUF, schema_registry_client=c),
        Range(start=3, end=9),
    ),
}


def copied(bootstrap: str, url: str, topic: str, format: str) -> object:
    """A value that was published, and read by another client."""
    serializer, deserializer, value = FORMATS[format]
    context = SerializationContext(topic, MessageField.VALUE)
    producer = Producer({"bootstrap.servers": bootstrap})
    producer.produce(topic, serializer(SchemaRegistryClient({"url": url}))(value, context))
    assert producer.flush(PATIENCE_S) == 0
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    message = consumer.poll(PATIENCE_S)
    assert message is not None
    found = deserializer(SchemaRegistryClient({"url": url}))(message.value(), context)
    consumer.close()
    return found


@pytest.mark.parametrize("format", FORMATS)
async def test_a_value_is_published_and_read_with_its_schema(bootstrap, schema_registry, topic, format):
    assert await asyncio.to_thread(copied, bootstrap, schema_registry, topic, format) == FORMATS[format][2]


async def test_the_registry_is_administered(schema_registry):
    await asyncio.to_thread(administer, SchemaRegistryClient({"url": schema_registry}))


def administer(client: SchemaRegistryClient) -> None:
    first = client.register_schema("orders-value", Schema(AVRO, "AVRO"))
    assert client.register_schema("other-value", Schema(AVRO, "AVRO")) == first
    assert client.get_subjects() == ["orders-value", "other-value"]
    assert client.get_contexts() == ["."]
    assert client.lookup_schema("orders-value", Schema(AVRO, "AVRO")).version == 1
    with pytest.raises(SchemaRegistryError, match="field id") as refused:
        client.register_schema("orders-value", Schema(order("string"), "AVRO"))
    assert (refused.value.http_status_code, refused.value.error_code) == (409, 409)
    assert not client.test_compatibility("orders-value", Schema(order("string"), "AVRO"))
    client.set_compatibility("orders-value", "NONE")
    assert client.get_compatibility("orders-value") == "NONE"
    client.register_schema("orders-value", Schema(order("string"), "AVRO"))
    assert client.get_latest_version("orders-value").version == 2
    assert client.delete_version("orders-value", 2) == 2
    assert client.get_versions("orders-value") == [1]
    assert client.delete_subject("orders-value") == [1]
    assert client.delete_subject("orders-value", permanent=True) == [1, 2]
    assert client.get_schema(first).schema_str == AVRO.replace(" ", "")


async def test_the_id_may_be_a_guid_in_a_header(schema_registry):
    def round_trip() -> object:
        context = SerializationContext("orders", MessageField.VALUE, headers=[])
        conf = {"schema.id.serializer": header_schema_id_serializer}
        data = AvroSerializer(SchemaRegistryClient({"url": schema_registry}), AVRO, conf=conf)({"id": 7**20}, context)
        return AvroDeserializer(SchemaRegistryClient({"url": schema_registry}))(data, context)

    assert await asyncio.to_thread(round_trip) == {"id": 7**20}


@pytest.mark.parametrize("body", ["{nested} map<string, string> tags = 1;", "map<string, string> tags = 1; {nested}"])
async def test_a_native_reader_gets_the_nested_type_that_was_written(broker, schema_registry, body):
    """The schema also imports a file that has only an enum, and a file that serialisers never register."""
    nested = "message Paid { int64 paid = 1; } message Refund { Status status = 1; google.type.Date on = 2; }"
    text = f'import "status.proto"; import "google/type/date.proto"; message Order {{ {body.format(nested=nested)} }}'
    file = file_of(f'syntax = "proto3"; {text}', [("status.proto", 'syntax = "proto3"; enum Status { NEW = 0; }')])
    refund = GetMessageClass(file.message_types_by_name["Order"].nested_types_by_name["Refund"])

    def serialize() -> bytes:
        serializer = ProtobufSerializer(refund, SchemaRegistryClient({"url": schema_registry}), PROTOBUF)
        return serializer(refund(on={"year": 2026}), SerializationContext("orders", MessageField.VALUE))

    async with magnetar.client.connect(broker.address) as client:
        async with client.producer("orders") as producer:
            await producer.send(await asyncio.to_thread(serialize))
        async with client.reader(
            "orders", start=magnetar.client.EARLIEST, schema=magnetar.client.Schema.any()
        ) as reader:
            assert (await reader.receive()).value == {"status": "NEW", "on": {"year": 2026, "month": 0, "day": 0}}
