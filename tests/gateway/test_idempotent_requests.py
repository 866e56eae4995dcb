"""A repeated request with an idempotency key stores nothing, and a request can delay its messages."""

import json

import grpc
import pytest

from magnetar.api.v1 import gateway_pb2 as pb
from testing.gateway_world import JSONL, refusal


async def test_a_repeated_post_returns_the_first_ids_at_any_gateway(gateway, start_gateway):
    first = await gateway.publish("1\n2\n3\n", {**JSONL, "Idempotency-Key": "r-1"})
    other = await start_gateway()
    assert await other.publish("1\n2\n3\n", {**JSONL, "Idempotency-Key": '"r-1"'}) == first
    messages = (await gateway.read())["messages"]
    assert [(one["id"], one["idempotency_key"], one["properties"]) for one in messages] == [
        (id, key, {}) for id, key in zip(first, ["r-1", "r-1/2", "r-1/3"], strict=True)
    ]


async def test_another_body_and_a_derived_key_are_refused(gateway):
    ids = await gateway.publish("1\n2\n", {**JSONL, "Idempotency-Key": "r"})
    requests = ("1\n3\n", {**JSONL, "Idempotency-Key": "r"}), ("4", {"Idempotency-Key": "r/2"})
    request = pb.PublishRequest(topic=gateway.topic, messages=[pb.NewMessage(payload=b"5", idempotency_key="r")])
    responses = [await gateway.post(*one) for one in requests]
    assert [refusal(one)[:2] for one in responses] == [(422, "idempotency_key_reused")] * 2
    assert responses[0].json()["error"]["outcomes"] == ["stored", "refused"]
    assert f"first_id=`{ids[1]}`" in responses[1].json()["error"]["message"]
    with pytest.raises(grpc.aio.AioRpcError, match="another payload"):
        await gateway.Publish(request)
    assert (await gateway.post("1\n2\n", {**JSONL, "Idempotency-Key": "r"})).json() == {"ids": ids}
    assert len((await gateway.read())["messages"]) == 2


async def test_an_envelope_is_a_repeat_unless_it_is_a_message_that_was_read(gateway):
    envelope = json.dumps({"payload": "x", "idempotency_key": "a"})
    [id] = await gateway.publish(envelope, JSONL, envelope="true")
    assert await gateway.publish(envelope, JSONL, envelope="true") == [id]
    await gateway.publish(json.dumps((await gateway.read())["messages"][0]), JSONL, envelope="true")
    assert [one["idempotency_key"] for one in (await gateway.read())["messages"]] == ["a", "a"]


@pytest.mark.parametrize("key", [b"", b"\xe4", b"x" * 255])
async def test_an_invalid_header_stores_nothing(gateway, key):
    await gateway.publish("first")
    assert refusal(await gateway.post("1\n2\n", {**JSONL, "Idempotency-Key": key}))[0] == 400
    assert len((await gateway.read())["messages"]) == 1


async def test_the_header_leaves_a_request_with_a_sequence_alone(gateway):
    for sequence in range(2):
        await gateway.publish("x", {"Idempotency-Key": "a"}, producer="till", sequence=sequence)
    assert len((await gateway.read())["messages"]) == 2


async def test_a_gap_is_refused_unless_another_gateway_has_filled_it(gateway, start_gateway):
    other = await start_gateway()
    for sequence, one in enumerate([gateway, other, other, gateway]):
        await one.publish("x", producer="till", sequence=sequence)
    response = await gateway.post("x", producer="till", sequence=5)
    assert (response.status_code, "next_sequence=`4`" in response.text) == (400, True)
    assert len((await gateway.read())["messages"]) == 4


async def test_a_delayed_request_is_delivered_once_when_it_is_due(gateway):
    await gateway.publish("much later", deliver_after=3600)
    [id] = await gateway.publish("soon", {"Idempotency-Key": "a"}, deliver_after=0.2)
    [message] = await gateway.pull(max_messages=10)
    assert (message["payload"], message["original_id"]) == ("soon", id)
    assert await gateway.publish("soon", {"Idempotency-Key": "a"}, deliver_after=0.2) == [id]


async def test_grpc_takes_a_key_for_each_message_and_delivers_it(gateway):
    messages = [pb.NewMessage(payload=b"1", key=b"k", idempotency_key="a"), pb.NewMessage(payload=b"2", key=b"k")]
    first, second = [await gateway.Publish(pb.PublishRequest(topic=gateway.topic, messages=messages)) for _ in range(2)]
    assert (first.ids[0] == second.ids[0], first.ids[1] == second.ids[1]) == (True, False)
    await gateway.Publish(pb.PublishRequest(topic=gateway.topic, messages=messages, deliver_after_seconds=3600))
    read = [one async for page in gateway.Read(pb.ReadRequest(topic=gateway.topic)) for one in page.messages]
    assert [one.idempotency_key for one in read] == ["a", "", ""]
    with pytest.raises(grpc.aio.AioRpcError, match="set only one"):
        await gateway.Publish(pb.PublishRequest(topic=gateway.topic, messages=messages, producer="p", sequence=0))
