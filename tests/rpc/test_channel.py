"""What holds for every connection that the product makes over gRPC."""

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from typing import cast

import grpc
import grpc.aio
import pytest

from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.rpc import BROKER_SERVICE, GrpcRpc
from magnetar.etcd import etcd_pb2
from magnetar.ledger.transport.bookie_rpc import LacQuery
from magnetar.ledger.transport.grpc_bookie import GrpcBookie
from magnetar.metadata.backends.etcd_channel import STATUS, Connection, NoResponse
from magnetar.metadata.backends.etcd_codec import StoreIdentity
from magnetar.metadata.backends.etcd_login import Login
from magnetar.node.rpc import RpcError
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.peers import NoResponse as SilentPeer
from magnetar.rpc.channel import error_metadata, error_of, open_channel
from magnetar.runtime.tasks import is_cancelled
from magnetar.v1 import admin_pb2, common_pb2
from testing.proxy import assert_unused, named_proxy

PATIENCE_S = 10.0
CONNECT_DELAY_S = 0.15
"""More than the 100 ms that gRPC gives an attempt at least."""


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    with named_proxy(monkeypatch) as proxy:
        yield proxy


@pytest.fixture
def silent_address() -> Iterator[str]:
    """Connections to it are refused."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


async def client_to_broker(address: str) -> None:
    rpc = GrpcRpc()
    with suppress(BrokerError):
        await rpc.call(address, f"{BROKER_SERVICE}Resolve", b"", 1.0)
    await rpc.close()


async def broker_to_broker(address: str) -> None:
    peers = Peers()
    request = admin_pb2.DescribeTopicRequest()
    with suppress(RpcError):
        await peers.call(address, f"{ADMIN_SERVICE}DescribeTopic", request, admin_pb2.DescribeTopicResponse, 1.0)
    await peers.close()


async def broker_to_bookie(address: str) -> None:
    bookie = GrpcBookie("bookie0", address, timeout_s=1.0)
    await bookie.read_lac(LacQuery(1, 0, b"token"))
    await bookie.close()


async def server_to_metadata(address: str) -> None:
    connection = Connection(0, address, StoreIdentity(), None, Login(None, lambda: 0.0))
    with suppress(NoResponse):
        await connection.ask(STATUS, etcd_pb2.StatusRequest(), 1.0)
    await connection.disconnect(0.0)


@pytest.mark.parametrize("ask", [client_to_broker, broker_to_broker, broker_to_bookie, server_to_metadata])
async def test_no_client_connects_to_a_proxy(
    proxy: socket.socket, silent_address: str, ask: Callable[[str], Awaitable[None]]
) -> None:
    await ask(silent_address)
    assert_unused(proxy)


async def test_a_broker_can_ask_many_more_others_than_it_keeps_connections(
    silent_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.placement.peers.PEERS_MAX", 2)
    monkeypatch.setattr("magnetar.placement.peers.CLOSE_S", 60.0)  # A call that an eviction cancels has another error.
    peers = Peers(lambda _: open_channel(silent_address))
    request, method = admin_pb2.ReportLoadsRequest(), f"{ADMIN_SERVICE}ReportLoads"
    calls = (peers.call(f"broker{n}:1", method, request, admin_pb2.ReportLoadsResponse) for n in range(9))
    assert {type(end) for end in await asyncio.gather(*calls, return_exceptions=True)} == {SilentPeer}
    await peers.close()


async def test_a_channel_without_the_options_would_use_the_proxy(proxy: socket.socket, silent_address: str) -> None:
    """The test above can fail."""
    async with grpc.aio.insecure_channel(silent_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary("/any/Call")(b"", timeout=1.0)
    proxy.accept()[0].close()


@pytest.fixture
def asked() -> asyncio.Event:
    """Set when the server has a call of `/test/Hang`."""
    return asyncio.Event()


@pytest.fixture
async def server(asked: asyncio.Event) -> AsyncIterator[str]:
    """Refuses `/test/Refuse` with an error, and never answers `/test/Hang`."""

    async def refuse(request: bytes, context: grpc.aio.ServicerContext) -> None:
        error = common_pb2.Error(reason=common_pb2.ERROR_REASON_NOT_OWNER, message="moved", owner="broker1:7650")
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "moved", trailing_metadata=error_metadata(error))

    async def hang(request: bytes, context: grpc.aio.ServicerContext) -> None:
        asked.set()
        await asyncio.Event().wait()

    handlers = {name: grpc.unary_unary_rpc_method_handler(call) for name, call in (("Refuse", refuse), ("Hang", hang))}
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(0)


async def test_the_error_of_a_server_arrives_as_it_was_sent(server: str) -> None:
    async with open_channel(server) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/test/Refuse")(b"")
        assert error_of(caught.value) == common_pb2.Error(
            reason=common_pb2.ERROR_REASON_NOT_OWNER, message="moved", owner="broker1:7650"
        )
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/test/Unknown")(b"")
        assert error_of(caught.value) is None


async def test_a_call_that_ends_with_its_channel_does_not_cancel_its_task(server: str, asked: asyncio.Event) -> None:
    assert not await _cancelled_when(server, asked, lambda _, channel: channel.close())


async def test_a_cancelled_task_is_cancelled_in_its_call(server: str, asked: asyncio.Event) -> None:
    async def cancel(task: asyncio.Task[bool], _: grpc.aio.Channel) -> None:
        task.cancel()

    assert await _cancelled_when(server, asked, cancel)


async def _cancelled_when(
    server: str, asked: asyncio.Event, end: Callable[[asyncio.Task[bool], grpc.aio.Channel], Awaitable[None]]
) -> bool:
    """What a task concludes whose call ended so."""

    async def call() -> bool:
        with suppress(asyncio.CancelledError):
            await channel.unary_unary("/test/Hang")(b"")
        return is_cancelled()

    async with open_channel(server) as channel:
        task = asyncio.create_task(call())
        await asked.wait()
        await end(task, channel)
        return await task


async def test_a_connection_to_a_host_without_power_is_given_up_in_seconds(server: str) -> None:
    """TCP itself tries for some 15 minutes. gRPC limits that on connections with keepalive only."""
    async with open_channel(server) as channel:
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary("/test/Refuse")(b"", timeout=PATIENCE_S)
        connections = _connections_to(int(server.rpartition(":")[2]))
        limits_ms = [one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for one in connections]
    assert limits_ms == [5_000]


def _connections_to(port: int) -> Iterator[socket.socket]:
    """Those of this process, as duplicates that are closed again."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getpeername()[1] == port:
                    yield connection


async def test_a_server_far_away_is_reached_by_the_first_attempt(server: str) -> None:
    """`grpc.min_reconnect_backoff_ms` is the time that an attempt to connect gets."""
    host, _, port = server.rpartition(":")
    connections: list[asyncio.StreamWriter] = []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        to_server = await asyncio.open_connection(host, int(port))
        connections.extend((writer, to_server[1]))
        await asyncio.gather(_forward(reader, to_server[1]), _forward(to_server[0], writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as far:
        async with open_channel(f"127.0.0.1:{far.sockets[0].getsockname()[1]}") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary("/test/Refuse")(b"", timeout=PATIENCE_S)
            assert error_of(caught.value) is not None, caught.value
        assert len(connections) == 2
        for connection in connections:
            connection.close()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            await asyncio.sleep(CONNECT_DELAY_S)
            writer.write(data)
    writer.close()


class Names(asyncio.DatagramProtocol):
    """A DNS server with one address for all names."""

    address = "127.0.0.1"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, client: tuple[str, int]) -> None:
        question = data[12 : data.index(b"\0", 12) + 5]
        is_ipv4 = question[-4:-2] == b"\0\x01"
        header = data[:2] + struct.pack(">HHHHH", 0x8180, 1, is_ipv4, 0, 0)
        response = struct.pack(">HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(self.address)
        self._transport.sendto(header + question + response * is_ipv4, client)


async def test_a_server_that_returns_with_another_address_behind_its_name_is_found_soon() -> None:
    """As in Kubernetes. By default gRPC waits 30 s before it looks a name up again."""
    loop = asyncio.get_running_loop()
    transport, names = await loop.create_datagram_endpoint(Names, local_addr=("127.0.0.1", 0))
    first, second = grpc.aio.server(), grpc.aio.server()
    port = first.add_insecure_port("127.0.0.1:0")
    second.add_insecure_port(f"127.0.0.2:{port}")
    await first.start()
    try:
        async with open_channel(f"dns://127.0.0.1:{transport.get_extra_info('sockname')[1]}/broker1:{port}") as channel:

            async def status() -> grpc.StatusCode:
                return await channel.unary_unary("/any/Call")(b"", wait_for_ready=True).code()

            async with asyncio.timeout(PATIENCE_S):
                assert await status() is grpc.StatusCode.UNIMPLEMENTED
                names.address = "127.0.0.2"
                await first.stop(None)
                await second.start()
                found = await status()
                while found is grpc.StatusCode.UNAVAILABLE:  # sent while the old connection closed
                    found = await status()
                assert found is grpc.StatusCode.UNIMPLEMENTED
    finally:
        await first.stop(None)
        await second.stop(None)
        transport.close()
