"""One way into every handler: the caller is known, and may call the method, before its request is read."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import grpc
import grpc.aio
import pytest

from magnetar.node import server as serving
from magnetar.node.authorization import (
    ANONYMOUS,
    Authorizer,
    Caller,
    PortKind,
    Resource,
    Rule,
    bearer_token,
    principal_of_certificate,
    requirement,
)
from magnetar.node.rpc import Context, RpcError, ServerStream, Service, frames
from magnetar.node.server import serve
from magnetar.rpc.channel import MESSAGE_BYTES_MAX, error_of, open_channel
from magnetar.v1 import admin_pb2, broker_pb2, common_pb2

DESCRIPTOR = broker_pb2.DESCRIPTOR.services_by_name["BrokerService"]
RESOLVE = "/magnetar.v1.BrokerService/Resolve"
TOKEN = (("authorization", "Bearer ann"),)


async def authenticate(token: str, caller: Caller) -> Caller:
    if token != "ann":
        raise RpcError(common_pb2.ERROR_REASON_UNAUTHENTICATED, "the token is not valid")
    return replace(caller, principal="user:ann")


def authorize(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
    if caller.principal != "user:ann":
        return "give a token"
    return None if resource is None or resource.topic in ("", "a/b/c") else "no right on this topic"


class Handlers:
    """Answer with the caller's principal."""

    async def resolve(self, request: bytes, context: Context) -> bytes:
        return broker_pb2.ResolveResponse(brokers=[context.caller.principal]).SerializeToString()

    async def watch(self, request: bytes, stream: ServerStream) -> None:
        await stream.write(broker_pb2.FollowLayoutsResponse(brokers=[stream.caller.principal]).SerializeToString())

    async def produce(self, stream: ServerStream) -> None:
        stream.check(Rule.PRODUCE, Resource("x/y/z"))

    async def consume(self, stream: ServerStream) -> None:
        """Sends what it gets, and more than a client takes in unread."""
        while (data := await stream.read()) is not None:
            await stream.write(data)
            if data == b"more":
                await stream.write(bytes(7 << 20))


@asynccontextmanager
async def served(authorizer: Authorizer | None, port_kind: PortKind = PortKind.PLAIN) -> AsyncIterator[int]:
    handlers = Handlers()
    methods = {"Resolve": handlers.resolve, "WatchTopics": handlers.watch, "Produce": handlers.produce}
    methods["Consume"] = handlers.consume
    rules = {"Resolve": Rule.TOPIC, "WatchTopics": Rule.BROKERS, "Produce": Rule.PRODUCE}
    rules["Consume"] = Rule.CONSUME
    # Without probes the window of a call stays at 64 KiB.
    options = {"grpc.http2.bdp_probe": 0}
    service = Service(DESCRIPTOR, methods, rules)
    server = await serve([service], "127.0.0.1:0", options=options, authorizer=authorizer, port_kind=port_kind)
    yield server.port
    await server.stop(0)


@pytest.fixture
async def channel() -> AsyncIterator[grpc.aio.Channel]:
    async with (
        served(Authorizer("magnetar", authenticate, authorize)) as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        yield channel


async def refused(call: grpc.aio.Call) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = error_of(caught.value)
    assert error is not None
    return caught.value.code(), error.message


def topic(name: str) -> bytes:
    return broker_pb2.ResolveRequest(topic=name).SerializeToString()


async def test_a_handler_gets_the_caller(channel: grpc.aio.Channel) -> None:
    response = await channel.unary_unary(RESOLVE)(topic("a/b/c"), metadata=TOKEN)
    assert broker_pb2.ResolveResponse.FromString(response).brokers == ["user:ann"]
    watch = channel.unary_stream("/magnetar.v1.BrokerService/WatchTopics")(b"", metadata=TOKEN)
    assert broker_pb2.FollowLayoutsResponse.FromString(await watch.read()).brokers == ["user:ann"]


async def test_without_a_gate_every_caller_may_do_everything() -> None:
    async with served(None) as port, grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        response = await channel.unary_unary(RESOLVE)(topic("x/y/z"), metadata=(("authorization", "Bearer junk"),))
    assert broker_pb2.ResolveResponse.FromString(response).brokers == [ANONYMOUS]


async def test_refusals_say_which_proof_or_right_is_missing(channel: grpc.aio.Channel) -> None:
    call = channel.unary_unary(RESOLVE)
    assert await refused(call(topic("a/b/c"))) == (grpc.StatusCode.PERMISSION_DENIED, "give a token")
    wrong = (("authorization", "Bearer bob"),)
    assert await refused(call(topic("a/b/c"), metadata=wrong)) == (
        grpc.StatusCode.UNAUTHENTICATED,
        "the token is not valid",
    )
    no_right = (grpc.StatusCode.PERMISSION_DENIED, "no right on this topic")
    assert await refused(call(topic("x/y/z"), metadata=TOKEN)) == no_right
    produce = channel.stream_stream("/magnetar.v1.BrokerService/Produce")(metadata=TOKEN)
    frame = broker_pb2.ProduceResponse.FromString(await produce.read())
    assert frame.error.reason == common_pb2.ERROR_REASON_NOT_AUTHORIZED


@pytest.mark.parametrize("request_of_client", [b"one", b"more"])
async def test_a_stream_ends_with_the_token_of_its_caller(request_of_client: bytes) -> None:
    """Also while its handler writes."""
    authorizer = Authorizer("magnetar", authenticate, authorize)
    writes = frames.sent + (2 if request_of_client == b"more" else 1)
    async with served(authorizer) as port, open_channel(f"127.0.0.1:{port}") as channel:
        consume = channel.stream_stream("/magnetar.v1.BrokerService/Consume")(metadata=TOKEN)
        await consume.write(request_of_client)
        assert await consume.read() == request_of_client
        [stream] = authorizer.streams
        assert stream.caller.principal == "user:ann"
        async with asyncio.timeout(60):
            while frames.sent < writes:  # noqa: ASYNC110  # the handler is in its last write
                await asyncio.sleep(0)
        stream.end("the token has expired")
        if request_of_client == b"more":
            assert len(await consume.read()) == 7 << 20
        error = broker_pb2.ConsumeResponse.FromString(await consume.read()).error
        assert (error.reason, error.message) == (common_pb2.ERROR_REASON_UNAUTHENTICATED, "the token has expired")
        assert await consume.read() is grpc.aio.EOF
        assert not authorizer.streams


async def test_strangers_may_check_the_health_and_nothing_else(channel: grpc.aio.Channel) -> None:
    assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"
    watch = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"")
    assert await watch.read() == b"\x08\x01"
    watch.cancel()
    reflection = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")()
    assert await reflection.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_a_refused_request_is_not_read() -> None:
    passed = 0

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, count: Callable[[int], None]) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                count(len(data))
                writer.write(data)
                await writer.drain()
        writer.close()

    def add(size: int) -> None:
        nonlocal passed
        passed += size

    async with served(Authorizer("magnetar", authenticate, authorize)) as port:

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, back = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, back, add), copy(there, writer, lambda size: None))

        proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.unary_unary(RESOLVE)(bytes(7 << 20))
            assert await refused(call) == (grpc.StatusCode.PERMISSION_DENIED, "give a token")
        proxy.close()
    assert passed < 1 << 20


@pytest.mark.slow
async def test_a_compressed_request_may_not_grow_beyond_the_limit(channel: grpc.aio.Channel) -> None:
    """Everyone may check the health."""
    call = channel.unary_unary("/grpc.health.v1.Health/Check")(
        bytes(2 * MESSAGE_BYTES_MAX), compression=grpc.Compression.Gzip
    )
    assert await call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_silent_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "HANDSHAKE_MS_MAX", 100)
    async with served(None) as port, asyncio.timeout(60):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        while await reader.read(1 << 10):
            pass
        writer.close()


async def test_a_connection_without_calls_is_closed_at_the_port_for_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "IDLE_MS_MAX", 100)
    async with (
        served(None, PortKind.CLIENTS) as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
        asyncio.timeout(60),
    ):
        assert await channel.unary_unary(RESOLVE)(topic("a/b/c"))
        while (state := channel.get_state()) is grpc.ChannelConnectivity.READY:
            await channel.wait_for_state_change(state)
        assert await channel.unary_unary(RESOLVE)(topic("a/b/c"))


async def test_calls_between_servers_do_not_exist_at_the_port_for_clients() -> None:
    async with served(None, PortKind.CLIENTS) as port, grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        assert await channel.unary_unary(RESOLVE)(topic("a/b/c"))
        watch = channel.unary_stream("/magnetar.v1.BrokerService/WatchTopics")(b"")
        assert await watch.code() is grpc.StatusCode.UNIMPLEMENTED


def test_a_token_is_found_in_the_metadata_of_a_call() -> None:
    assert bearer_token([("user-agent", "x"), ("authorization", "bearer  abc ")]) == "abc"
    assert bearer_token([("authorization", "Basic abc")]) == ""


@pytest.mark.parametrize(
    ("uri", "principal"),
    [
        ("spiffe://magnetar/broker", "broker"),
        ("spiffe://magnetar/operator/ann", "operator:ann"),
        ("spiffe://test/broker", ""),
        ("spiffe://magnetar/operator/", ""),
        ("spiffe://magnetar/user/ann", ""),
        ("broker", ""),
        ("", ""),
    ],
)
def test_a_certificate_names_a_role_of_its_own_cluster(uri: str, principal: str) -> None:
    assert principal_of_certificate(uri, "magnetar") == principal


def test_some_requests_need_more_than_their_method() -> None:
    resolve = broker_pb2.ResolveRequest(topic="orders")
    assert requirement(Rule.TOPIC, resolve) == (Rule.TOPIC, Resource("public/default/orders"))
    seek = admin_pb2.SeekSubscriptionRequest(topic="a/b/c", subscription="s")
    assert requirement(Rule.CONSUME, seek) == (Rule.CONSUME, Resource("a/b/c", "s"))
    seek.passed_on = True
    assert requirement(Rule.CONSUME, seek) == (Rule.BROKERS, Resource())
    policy = admin_pb2.ConfigurePolicyRequest(namespace="a/b")
    assert requirement(Rule.ADMIN, policy) == (Rule.ADMIN, Resource("a/b/*"))
