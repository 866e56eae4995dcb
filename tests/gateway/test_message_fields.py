"""Binary properties and original ids reach the caller through every way of receiving a message."""

import base64
import json

import grpc
import pytest

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import LATEST
from magnetar.client.testing import deliver_scheduled
from magnetar.text.message_json import described
from testing.gateway_world import JSONL

pytestmark = pytest.mark.process

BINARY = b"\x00\xff\xc3"
PROPERTIES = {"text": "ü", "binary": BINARY.decode(errors="surrogateescape")}
"""What the client library makes of a Kafka header with these bytes."""


async def over_http(gateway):
    """Returns the topic's only message as a page, an event and a pull deliver it."""
    async with gateway.events(start="earliest") as events:
        _, event = await anext(events), await anext(events)
    return [*(await gateway.read())["messages"], event["data"], *await gateway.pull()]


async def over_grpc(gateway):
    """Returns the topic's only message as `Read` and `Subscribe` deliver it."""
    read = [one async for response in gateway.Read(pb.ReadRequest(topic=gateway.topic)) for one in response.messages]
    call = await gateway.subscribe(subscription="grpc")
    subscribed = (await call.read()).messages
    call.cancel()
    return [*read, *subscribed]


async def stored(client, topic):
    async with client.reader(topic, stop=LATEST) as reader:
        return [message async for message in reader]


async def test_a_binary_property_arrives_over_http_and_can_be_published_again(gateway, client, topic):
    async with client.producer(topic) as producer:
        await producer.send(b"job", properties=PROPERTIES)
    messages = await over_http(gateway)
    expected = {"text": "ü"}, {"binary": base64.b64encode(BINARY).decode()}
    assert [(one["properties"], one["properties_base64"]) for one in messages] == [expected] * 3
    await gateway.publish(json.dumps(messages[0]), JSONL, envelope=True)
    assert [one.properties for one in await stored(client, topic)] == [PROPERTIES] * 2


async def test_a_binary_property_is_published_and_arrives_over_grpc(gateway, client, topic):
    new = pb.NewMessage(properties={"text": "ü"}, binary_properties={"binary": BINARY})
    await gateway.Publish(pb.PublishRequest(topic=topic, messages=[new]))
    assert [one.properties for one in await stored(client, topic)] == [PROPERTIES]
    found = [(dict(one.properties), dict(one.binary_properties)) for one in await over_grpc(gateway)]
    assert found == [({"text": "ü"}, {"binary": BINARY})] * 2
    new.properties["binary"] = "twice"
    call = gateway.Publish(pb.PublishRequest(topic=topic, messages=[new]))
    assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT


async def test_a_binary_property_name_does_not_block_the_topic(gateway, client, topic):
    async with client.producer(topic) as producer:
        await producer.send(b"job", properties={"ü\udcff": "a"})
    assert [one["properties"] for one in await over_http(gateway)] == [{"ü\\xff": "a"}] * 3
    assert [dict(one.properties) for one in await over_grpc(gateway)] == [{"ü\\xff": "a"}] * 2


async def test_a_scheduled_message_arrives_with_the_id_that_its_sender_got(gateway, client, topic):
    async with client.producer(topic) as producer:
        sent = str(await producer.send(b"job", deliver_after="1d"))
    await deliver_scheduled(client, topic)
    assert [one["original_id"] for one in await over_http(gateway)] == [sent] * 3
    assert [one.original_id for one in await over_grpc(gateway)] == [sent] * 2

    [plain] = await gateway.publish(b"plain")
    assert [one["original_id"] for one in (await gateway.read())["messages"]] == [sent, plain]
    assert [described(one).get("original_id") for one in await stored(client, topic)] == [sent, None]
