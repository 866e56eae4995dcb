"""The gRPC API over real connections, in front of a standalone server."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import grpc
import grpc.aio
import pytest
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST, connect
from magnetar.gateway.core.errors import Stalled
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.grpc_api.messages import Responses
from magnetar.gateway.grpc_api.subscriptions import REQUESTS_AT_ONCE
from magnetar.gateway.runtime import serving
from magnetar.gateway.settings import Limits, Settings
from magnetar.rpc.channel import CHANNEL_OPTIONS, open_channel
from testing.broker_world import PATIENCE_S
from testing.gateway_world import SERVICE, calling, numbers_in

pytestmark = pytest.mark.process

Request = pb.SubscribeRequest


async def received(call, count):
    messages = []
    while len(messages) < count:
        messages += (await call.read()).messages
    return messages


async def finish(call):
    await call.done_writing()
    while await call.read() is not grpc.aio.EOF:
        pass
    assert await call.code() == grpc.StatusCode.OK


async def test_a_message_arrives_as_it_was_published(gateway, topic):
    full = pb.NewMessage(payload=b"\xff", key=b"", properties={"a": "ü"}, event_time={"seconds": -1, "nanos": 1000})
    request = pb.PublishRequest(topic=topic, messages=[full, {}], producer="shop", sequence=0)
    ids = (await gateway.Publish(request, metadata=[("traceparent", "parent"), ("tracestate", "state")])).ids
    assert (await gateway.Publish(request)).ids == ids
    first, second = [one async for response in gateway.Read(pb.ReadRequest(topic=topic)) for one in response.messages]
    assert [first.id, second.id] == ids
    assert (first.payload, first.HasField("key"), first.event_time) == (b"\xff", True, full.event_time)
    assert first.properties == {"a": "ü", "traceparent": "parent", "tracestate": "state"}
    assert (second.payload, second.HasField("key"), second.HasField("event_time")) == (b"", False, False)
    assert first.publish_time.seconds


async def test_a_queue_delivers_up_to_its_limit_and_confirms_acknowledgements(gateway, client, topic):
    await gateway.publish_numbers(range(3))
    call = await gateway.subscribe(max_in_flight=2, visibility_timeout_seconds=600)
    first, second = await received(call, 2)
    await call.write(Request(extend={"receipts": [second.receipt], "visibility_timeout_seconds": 600}))
    assert await gateway.metric('in_use{resource="deliveries"}') == 2
    await call.write(Request(ack={"receipts": [first.receipt]}))
    responses = [await call.read(), await call.read()]
    assert [receipt for response in responses for receipt in response.acknowledged] == [first.receipt]
    [third] = [message for response in responses for message in response.messages]
    await call.write(Request(nack={"receipts": [second.receipt], "delay_seconds": 0}))
    [again] = await received(call, 1)
    assert (again.id, again.redelivery_count) == (second.id, 1)
    await call.write(Request(nack={"receipts": [second.receipt]}))
    assert (await call.read()).expired == [second.receipt]
    await call.write(Request(extend={"receipts": [third.receipt], "visibility_timeout_seconds": 0.1}))
    [late] = await received(call, 1)
    await call.write(Request(ack={"receipts": [again.receipt, late.receipt]}))
    await finish(call)
    assert not await client.admin.subscriptions.peek(topic, "work")


async def test_the_messages_of_a_cancelled_call_go_to_another_consumer(gateway):
    await gateway.publish(b"job")
    call = await gateway.subscribe(visibility_timeout_seconds=600)
    await received(call, 1)
    call.cancel()
    assert [message["payload"] for message in await gateway.pull()] == ["job"]
    await gateway.until_in_use("streams", 0)


async def test_a_key_ordered_queue_redelivers_before_later_messages_and_has_dead_letters(gateway, client, topic):
    for number in range(2):
        await gateway.publish(f'{{"n": {number}}}', key="same")
    call = await gateway.subscribe(type=pb.SUBSCRIPTION_TYPE_KEY_ORDERED_QUEUE, max_in_flight=1, max_deliveries=2)
    for _ in range(2):
        [message] = await received(call, 1)
        assert numbers_in([message]) == [0]
        await call.write(Request(nack={"receipts": [message.receipt], "delay_seconds": 0.05}))
    assert numbers_in(await received(call, 1)) == [1]
    async with client.reader(f"{topic}.work.dead", create=False) as reader:
        assert numbers_in([await reader.receive()]) == [0]
    await finish(call)


async def test_a_filter_applies_to_pulls_queues_and_streams(gateway):
    for number, kind in enumerate(["created", "paid"]):
        await gateway.publish(f'{{"n": {number}}}', property=f"type={kind}")
    [message] = await gateway.pull(where=["type=paid", "type=shipped"], max_messages=5)
    assert numbers_in([message]) == [1]
    assert (await gateway.on_queue("ack", message)).is_success
    assert (await gateway.on_queue("pull", where="type=created")).status_code == 409
    assert (await gateway.on_queue("pull", where="type")).status_code == 400
    for kind in (pb.SUBSCRIPTION_TYPE_QUEUE, pb.SUBSCRIPTION_TYPE_STREAM):
        where = {"type": {"values": ["paid"]}}
        call = await gateway.subscribe(subscription=f"s{kind}", type=kind, where=where, start="earliest")
        assert numbers_in(await received(call, 1)) == [1]
        await finish(call)


@pytest.mark.parametrize("key_ordered", ["false", "true"])
async def test_pulls_with_a_former_filter_leave_the_new_messages_to_others(gateway, server, key_ordered):
    former, present = ({"where": where, "key_ordered": key_ordered} for where in (["t=a"], ["t=a", "t=b"]))
    await gateway.publish('{"n": 0}', property="t=a", key="0")
    pulled = await gateway.pull(**former)
    async with connect(server) as client:
        [found] = await client.admin.subscriptions.list(gateway.topic)
        await client.admin.subscriptions.set_filter(gateway.topic, found.subscription, {"t": ["a", "b"]})
    for number, kind in ((1, "b"), (2, "a")):
        await gateway.publish(f'{{"n": {number}}}', property=f"t={kind}", key=str(number))
    pulled += await gateway.pull(max_messages=5, **former) + await gateway.pull(max_messages=5, **present)
    assert numbers_in(pulled) == [0, 2, 1]
    for message in pulled:
        assert (await gateway.on_queue("ack", message)).is_success


async def test_a_stream_is_acknowledged_cumulatively(gateway):
    await gateway.publish_numbers(range(5))
    call = await gateway.subscribe(type=pb.SUBSCRIPTION_TYPE_STREAM)
    messages = await received(call, 5)
    await call.write(Request(ack={"receipts": [messages[2].receipt]}))
    await finish(call)
    call = await gateway.subscribe(type=pb.SUBSCRIPTION_TYPE_STREAM)
    assert numbers_in(await received(call, 2)) == [3, 4]
    await call.write(Request(nack={}))
    assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT


async def test_large_messages_come_in_small_responses_whose_positions_resume(gateway, client, topic):
    async with client.producer(topic) as producer:
        await client.admin.subscriptions.create(topic, "keep", start=EARLIEST)
        await producer.send_many([b'{"n": %d}' % n + b" " * 400_000 for n in range(6)])
    _, first, *rest = [response async for response in gateway.Read(pb.ReadRequest(topic=topic))]
    assert max(response.ByteSize() for response in (first, *rest)) < 1 << 20
    await client.admin.topics.split(topic)
    call = gateway.Read(pb.ReadRequest(topic=topic, start=first.position, follow=True))
    await gateway.publish_numbers(range(6, 10))
    later = await received(call, 10 - len(first.messages))
    assert sorted(numbers_in([*first.messages, *later])) == list(range(10))
    call.cancel()


@pytest.mark.parametrize(
    "requests",
    [
        [],
        [Request(ack={})],
        [Request(open={"topic": "a b", "subscription": "work"})],
        [Request(open={"topic": "invalid", "subscription": "work", "type": 9})],
        [Request(open={"topic": "invalid", "subscription": "work", "visibility_timeout_seconds": float("nan")})],
        [Request(open={"topic": "invalid", "subscription": "work"}), Request(ack={"receipts": ["1:2"]})],
        [Request(open={"topic": "invalid", "subscription": "work"}), Request()],
    ],
)
async def test_an_invalid_request_ends_the_subscription(gateway, requests):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        _ = [response async for response in gateway.Subscribe(iter(requests))]
    assert raised.value.code() == grpc.StatusCode.INVALID_ARGUMENT


async def test_errors_have_their_status(gateway, topic):
    calls = [
        gateway.channel.unary_unary(f"{SERVICE}/Publish")(b"\xff"),
        gateway.Publish(pb.PublishRequest(topic=topic)),
        gateway.Publish(pb.PublishRequest(topic=topic, messages=[{"event_time": {"seconds": 1 << 60}}])),
        gateway.Publish(pb.PublishRequest(topic=topic, messages=[{}], producer="a", sequence=(1 << 64) - 1)),
        gateway.Read(pb.ReadRequest(topic=topic)),
    ]
    assert [(await call.code()).name for call in calls] == ["INVALID_ARGUMENT"] * 4 + ["NOT_FOUND"]


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_describes_the_service(gateway, version):
    describe = gateway.channel.stream_stream(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo")
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=SERVICE[1:])
    [data] = [data async for data in describe(iter([request.SerializeToString()]))]
    files = reflection_pb2.ServerReflectionResponse.FromString(data).file_descriptor_response.file_descriptor_proto
    file = descriptor_pb2.FileDescriptorProto.FromString(files[0])
    assert [method.name for method in file.service[0].method] == ["Publish", "Subscribe", "Read"]
    assert file.options.go_package
    assert file.options.java_package


async def test_a_caller_that_stops_reading_is_disconnected(start_gateway, client, topic):
    gateway = await start_gateway(limits=Limits(stalled_s=0.5))
    async with client.producer(topic) as producer:
        await producer.send_many([b"x" * 100_000] * 100)
    async with open_channel(gateway.addresses.grpc, (*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0))) as channel:
        call = channel.unary_stream(f"{SERVICE}/Read")(pb.ReadRequest(topic=topic, follow=True).SerializeToString())
        await gateway.until_in_use("clients", 1)
        await gateway.until_in_use("streams", 0)
        with suppress(grpc.aio.AioRpcError):
            while await call.read() is not grpc.aio.EOF:
                pass
        assert await call.code() == grpc.StatusCode.DEADLINE_EXCEEDED


async def test_a_worker_that_is_busy_keeps_its_call_and_can_acknowledge(start_gateway, client, topic):
    gateway = await start_gateway(limits=Limits(stalled_s=0.01))
    async with client.producer(topic) as producer:
        await producer.send_many([b"x" * 100_000] * 60)
    async with open_channel(gateway.addresses.grpc, (*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0))) as channel:
        method = f"{SERVICE}/Subscribe"
        call = channel.stream_stream(method, Request.SerializeToString, pb.SubscribeResponse.FromString)()
        await call.write(Request(open={"topic": topic, "subscription": "work", "visibility_timeout_seconds": 3600}))
        first, second, *_ = await received(call, 2)
        receipts = [first.receipt] * 2 * REQUESTS_AT_ONCE + [second.receipt]
        for receipt in receipts:
            await call.write(Request(ack={"receipts": [receipt]}))
        async with asyncio.timeout(PATIENCE_S):
            while (await client.admin.subscriptions.describe(topic, "work")).shards[0].backlog_messages > 58:
                assert not call.done()
                await asyncio.sleep(0.02)
        confirmed = []
        while len(confirmed) < len(receipts):
            confirmed += (await call.read()).acknowledged
        assert sorted(confirmed) == sorted(receipts)
        await finish(call)


async def test_a_request_gives_a_caller_more_time_to_read():
    gateway, is_read = Gateway(Settings("127.0.0.1:1", limits=Limits(stalled_s=0.01))), asyncio.Event()
    silent, busy = (Responses(gateway, SimpleNamespace(write=lambda _: is_read.wait())) for _ in range(2))
    asyncio.get_running_loop().call_soon(busy.heard, 3600)
    sending = asyncio.create_task(silent.send(pb.SubscribeResponse()))
    sending.add_done_callback(lambda _: is_read.set())
    await busy.send(pb.SubscribeResponse())
    assert isinstance(sending.exception(), Stalled)


async def test_a_gateway_that_stops_tells_its_callers_to_try_again(server, topic):
    running = serving(Settings(server, port=0))
    async with calling(await running.__aenter__(), topic) as gateway:
        call, pull = await gateway.subscribe(), asyncio.create_task(gateway.on_queue("pull", wait=50))
        await gateway.until_in_use("streams", 2)
        await running.__aexit__(None, None, None)
        assert (await call.code(), (await pull).status_code) == (grpc.StatusCode.UNAVAILABLE, 503)
