"""Values cross between HTTP callers and clients that have a schema."""

import json
from decimal import Decimal
from typing import Literal

import pytest
from google.protobuf.source_context_pb2 import SourceContext
from pydantic import BaseModel

from magnetar.client import LATEST, Schema, SchemaMismatch
from magnetar.client.schema import prefix_of
from magnetar.gateway.core import leased_queue, values
from testing.broker_world import PATIENCE_S
from testing.gateway_world import JSONL

pytestmark = pytest.mark.process


class File(BaseModel):
    file_name: str


AVRO = Schema.avro('{"type": "record", "name": "File", "fields": [{"name": "file_name", "type": "string"}]}')
JSON = Schema.json('{"type": "object", "properties": {"file_name": {"type": "string"}}}')
NAME = "a\u2028ü"
SCHEMAS = [
    (File, File(file_name=NAME)),
    (AVRO, {"file_name": NAME}),
    (JSON, {"file_name": NAME}),
    (SourceContext, SourceContext(file_name=NAME)),
]


@pytest.fixture(autouse=True)
def patient_lookups(monkeypatch):
    """A message has no value if the lookup of its schema times out."""
    monkeypatch.setattr(values, "LOOKUP_S", PATIENCE_S)


async def messages_of(client, topic, schema):
    async with client.reader(topic, stop=LATEST, schema=schema) as reader:
        return [message async for message in reader]


@pytest.mark.parametrize(("schema", "value"), SCHEMAS)
async def test_posted_json_is_validated_by_a_typed_consumer(gateway, client, topic, schema, value):
    text = json.dumps({"file_name": NAME})
    for body in (text, "\ufeff" + text, '{"file_name": 7}', "a=1"):
        await gateway.publish(body)
    plain, with_bom, wrong, other = await messages_of(client, topic, schema)
    assert plain.value == with_bom.value == value
    with pytest.raises(SchemaMismatch, match="file_name"):
        _ = wrong.value
    with pytest.raises(SchemaMismatch, match="written without a schema"):
        _ = other.value


@pytest.mark.parametrize(("schema", "value"), SCHEMAS)
async def test_a_typed_message_has_a_value_in_every_response(gateway, client, topic, schema, value):
    async with client.producer(topic, schema=schema) as producer:
        await producer.send(value)
    async with gateway.events(start="earliest") as events:
        _, event = await anext(events), await anext(events)
    messages = [*(await gateway.read())["messages"], event["data"], *await gateway.pull()]
    assert [message["value"] for message in messages] == [{"file_name": NAME}] * 3
    await gateway.publish(json.dumps(messages[0]), JSONL, envelope=True)
    first, copy = await messages_of(client, topic, schema)
    assert first.payload == copy.payload


async def test_only_valid_json_becomes_a_value_and_it_keeps_its_digits(gateway, client, topic, monkeypatch):
    monkeypatch.setattr(leased_queue, "LINGER_S", PATIENCE_S)
    prefix = prefix_of((await client.admin.schemas.register(f"{topic}-value", Schema.json("{}"))).id)
    exact = prefix + b"[\r\n0.12345678901234567890123]"
    for body in (exact, prefix + b'1,"id":"x"', prefix + b"NaN", prefix_of(2**31 - 1) + b"1", b"1"):
        await gateway.publish(body)
    page = json.loads((await gateway.on_queue("pull", max_messages=5, wait=PATIENCE_S)).text, parse_float=Decimal)
    assert [one.get("value") for one in page["messages"]] == [[Decimal("0.12345678901234567890123")], *[None] * 4]


class Created(BaseModel):
    kind: Literal["created"] = "created"
    file: File


class Deleted(BaseModel):
    kind: Literal["deleted"] = "deleted"
    file: File


class Renamed(BaseModel):
    name: str


async def test_a_producer_may_know_one_class_of_a_union_if_consumers_can_recognise_it(gateway, client, topic):
    deleted = Deleted(file=File(file_name="a"))
    async with client.producer(topic, schema=Created | Deleted), client.producer(topic, schema=Deleted) as producer:
        await producer.send(deleted)
    assert [message.value for message in await messages_of(client, topic, Created | Deleted)] == [deleted]
    assert (await client.admin.schemas.describe(f"{topic}-value")).versions == (1,)
    with pytest.raises(SchemaMismatch, match="use their union"):
        async with (
            client.producer(f"{topic}-2", schema=Created | Renamed),
            client.producer(f"{topic}-2", schema=Renamed),
        ):
            pass
