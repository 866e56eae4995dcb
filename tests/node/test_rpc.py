"""The RPC server: invalid requests, failing handlers, and clients that do not speak gRPC."""

import asyncio
import socket
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from magnetar.node import host_limit, rpc
from magnetar.node.authorization import Rule
from magnetar.node.rpc import (
    ListenError,
    RpcError,
    ServerStream,
    Service,
    parse,
    unavailable,
)
from magnetar.node.server import RunningServer, serve
from magnetar.rpc.channel import error_of
from magnetar.v1 import broker_pb2, common_pb2

DESCRIPTOR = broker_pb2.DESCRIPTOR.services_by_name["BrokerService"]


async def resolve(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
    topic = parse(broker_pb2.ResolveRequest, request).topic
    if topic == "bug":
        raise KeyError("a secret of the inside")
    if topic == "refused":
        raise RpcError(common_pb2.ERROR_REASON_NOT_OWNER, "not mine", owner="elsewhere:1")
    if topic == "long":
        raise RpcError(common_pb2.ERROR_REASON_REFUSED, "\N{SNOWMAN}" * 100_000)
    return broker_pb2.ResolveResponse(layout=broker_pb2.Layout(topic=topic)).SerializeToString()


async def register(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
    raise unavailable("later", retry_after_ms=7)


async def watch(request: bytes, stream: ServerStream) -> None:
    parse(broker_pb2.WatchTopicsRequest, request)
    await stream.write(broker_pb2.FollowLayoutsResponse().SerializeToString())


async def echo(stream: ServerStream) -> None:
    while (data := await stream.read()) is not None:
        parse(broker_pb2.ProduceRequest, data)
        await stream.write(b"")


@pytest.fixture
async def server() -> AsyncIterator[RunningServer]:
    service = Service(
        DESCRIPTOR,
        {"Resolve": resolve, "RegisterProducer": register, "WatchTopics": watch, "Produce": echo, "Consume": echo},
        dict.fromkeys((method.name for method in DESCRIPTOR.methods), Rule.ANYONE),
    )
    running = await serve([service], "127.0.0.1:0")
    yield running
    await running.stop(0)


@pytest.fixture
async def channel(server: RunningServer) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        yield channel


async def refusal(call: grpc.aio.Call) -> tuple[grpc.StatusCode, str, common_pb2.Error | None]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code(), caught.value.details(), error_of(caught.value)


async def test_random_bytes_are_malformed_and_others_are_served(channel: grpc.aio.Channel) -> None:
    call = channel.unary_unary("/magnetar.v1.BrokerService/Resolve")
    code, _, error = await refusal(call(b"\xff\xff\xff"))
    assert code is grpc.StatusCode.INVALID_ARGUMENT
    assert error.reason == common_pb2.ERROR_REASON_MALFORMED
    good = broker_pb2.ResolveRequest(topic="t").SerializeToString()
    assert broker_pb2.ResolveResponse.FromString(await call(good)).layout.topic == "t"


async def test_a_bug_in_a_handler_shows_no_class_name(channel: grpc.aio.Channel) -> None:
    call = channel.unary_unary("/magnetar.v1.BrokerService/Resolve")
    code, details, error = await refusal(call(broker_pb2.ResolveRequest(topic="bug").SerializeToString()))
    assert code is grpc.StatusCode.INTERNAL
    assert error.reason == common_pb2.ERROR_REASON_INTERNAL
    assert "KeyError" not in details
    assert "secret" not in details


async def test_a_refusal_carries_owner_and_retry(channel: grpc.aio.Channel) -> None:
    resolve_call = channel.unary_unary("/magnetar.v1.BrokerService/Resolve")
    _, _, error = await refusal(resolve_call(broker_pb2.ResolveRequest(topic="refused").SerializeToString()))
    assert error.owner == "elsewhere:1"
    code, _, error = await refusal(channel.unary_unary("/magnetar.v1.BrokerService/RegisterProducer")(b""))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert error.retry_after_ms == 7


async def test_a_long_refusal_is_shortened_rather_than_lost(channel: grpc.aio.Channel) -> None:
    """gRPC's clients accept 8 KiB of metadata. Without the reason they would try again."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await channel.unary_unary("/magnetar.v1.BrokerService/Resolve")(
            broker_pb2.ResolveRequest(topic="long").SerializeToString()
        )
    error = error_of(raised.value)
    assert error is not None
    assert (error.reason, error.message[-5:]) == (common_pb2.ERROR_REASON_REFUSED, "\N{SNOWMAN} ...")


async def test_a_method_without_a_handler_is_refused_as_unimplemented(channel: grpc.aio.Channel) -> None:
    code, _, _ = await refusal(channel.unary_unary("/magnetar.v1.BrokerService/FollowLayouts")(b""))
    assert code is grpc.StatusCode.UNIMPLEMENTED


async def test_a_stream_that_sends_junk_gets_an_error_frame(channel: grpc.aio.Channel) -> None:
    call = channel.stream_stream("/magnetar.v1.BrokerService/Produce")()
    await call.write(b"\xff\xff")
    frame = broker_pb2.ProduceResponse.FromString(await call.read())
    assert frame.error.reason == common_pb2.ERROR_REASON_MALFORMED
    assert await call.read() is grpc.aio.EOF


async def test_a_stream_without_error_frames_is_aborted_with_metadata(channel: grpc.aio.Channel) -> None:
    call = channel.unary_stream("/magnetar.v1.BrokerService/WatchTopics")(b"\xff")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call.read()
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_client_that_does_not_speak_grpc_is_cut_off(server: RunningServer, channel: grpc.aio.Channel) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 10)
    async with asyncio.timeout(30):
        while await reader.read(1 << 16):
            pass
    writer.close()
    call = channel.unary_unary("/magnetar.v1.BrokerService/Resolve")
    assert await call(broker_pb2.ResolveRequest(topic="t").SerializeToString())


async def test_health_answers_for_each_service(channel: grpc.aio.Channel) -> None:
    stub = health_pb2_grpc.HealthStub(channel)
    response = await stub.Check(health_pb2.HealthCheckRequest(service="magnetar.v1.BrokerService"))
    assert response.status == health_pb2.HealthCheckResponse.SERVING


async def test_unknown_services_have_no_health(channel: grpc.aio.Channel) -> None:
    stub = health_pb2_grpc.HealthStub(channel)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stub.Check(health_pb2.HealthCheckRequest(service="magnetar.v1.None"))
    assert caught.value.code() is grpc.StatusCode.NOT_FOUND


async def test_tools_learn_which_services_there_are(channel: grpc.aio.Channel) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(channel)
    call = stub.ServerReflectionInfo(iter([reflection_pb2.ServerReflectionRequest(list_services="*")]))
    [response] = [response async for response in call]
    assert [service.name for service in response.list_services_response.service] == [
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
        "magnetar.v1.BrokerService",
    ]


async def test_an_address_in_use_is_one_clear_line(server: RunningServer) -> None:
    with pytest.raises(ListenError, match=r"cannot listen on 127\.0\.0\.1:\d+: the address is in use"):
        await serve([], f"127.0.0.1:{server.port}")


async def test_a_name_is_in_use_if_one_of_its_addresses_is(
    server: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [
        (socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, server.port)) for host in ("127.0.0.2", "127.0.0.1")
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
    with pytest.raises(ListenError, match="the address is in use"):
        await serve([], f"localhost:{server.port}")


def test_a_service_with_an_undeclared_method_does_not_start() -> None:
    with pytest.raises(AssertionError, match="declare who may call these methods of BrokerService: Resolve"):
        Service(DESCRIPTOR, {"Resolve": resolve, "Produce": echo}, {"Produce": Rule.PRODUCE})


async def test_a_call_that_sends_no_request_is_ended_but_a_quiet_stream_stays_open(channel, monkeypatch) -> None:
    quiet = channel.stream_stream(f"/{DESCRIPTOR.full_name}/Produce")()
    await quiet.write(b"")
    assert await quiet.read() == b""
    monkeypatch.setattr(rpc, "REQUEST_S", 0.01)
    await quiet.write(b"")
    assert await quiet.read() == b""
    status, text, _ = await refusal(channel.stream_unary(f"/{DESCRIPTOR.full_name}/Resolve")())
    assert (status, "did not arrive" in text) == (grpc.StatusCode.UNAVAILABLE, True)
    silent = channel.stream_stream(f"/{DESCRIPTOR.full_name}/Produce")()
    assert "did not arrive" in broker_pb2.ProduceResponse.FromString(await silent.read()).error.message
    assert await silent.read() is grpc.aio.EOF
    await quiet.write(b"")
    assert await quiet.read() == b""


async def test_a_host_loses_only_its_newest_connections_beyond_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(host_limit, "CHECK_S", 0.01)
    monkeypatch.setattr("magnetar.node.server.HANDSHAKE_MS_MAX", 600_000)
    running, writers = await serve([], "127.0.0.1:0", per_host_max=2), []

    async def until_closed(host: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", running.port, local_addr=(host, 0))
        writers.append(writer)
        await reader.read()

    try:
        async with asyncio.timeout(30):
            other = asyncio.create_task(until_closed("127.0.0.3"))
            first = [asyncio.create_task(until_closed("127.0.0.2")) for _ in range(3)]
            _, kept = await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*(until_closed("127.0.0.2") for _ in range(20)))
            async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
                await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert [task.done() for task in (other, *kept)] == [False] * 3
    finally:
        for writer in writers:
            writer.close()
        await running.stop(0)
