"""A port that is not a broker's is an error at once, unless another address is right."""

import asyncio
from collections.abc import AsyncIterator

import grpc.aio
import pytest

from magnetar.client import Client, ClusterUnavailable, InvalidArgument, MagnetarError, connect
from testing.scripted_broker import ScriptedBroker

HTTP = b"HTTP/1.1 400 Bad Request\r\n\r\n"
SSH = b"SSH-2.0-OpenSSH_9.2\r\n"


@pytest.fixture
async def handshake_with(request: pytest.FixtureRequest) -> AsyncIterator[str]:
    """Address of a server that answers whatever comes with these bytes, and then hangs up."""

    async def response(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(request.param)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(response, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def first_use(client: Client) -> None:
    async with client.producer("t"):
        pass


@pytest.mark.parametrize("handshake_with", [HTTP, SSH], indirect=True, ids=["http", "ssh"])
async def test_a_port_that_does_not_speak_grpc_is_a_wrong_argument(handshake_with: str) -> None:
    async with connect(handshake_with) as client:
        with pytest.raises(InvalidArgument, match="use a broker's client port, by default 7650, which is one below"):
            await client.admin.topics.list()
        with pytest.raises(InvalidArgument, match="instead of gRPC"):
            await first_use(client)


async def test_the_port_of_another_grpc_server_is_a_wrong_argument() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with connect(f"127.0.0.1:{port}") as client:
        with pytest.raises(InvalidArgument, match="the port of another server, such as a bookie or etcd"):
            await client.admin.topics.list()
        with pytest.raises(InvalidArgument, match="the port of another server"):
            await first_use(client)
    await server.stop(None)


async def test_a_call_that_only_a_newer_broker_knows_names_the_older_side(client: Client) -> None:
    """The scripted broker serves topics, and knows nothing of administration."""
    with pytest.raises(MagnetarError, match="the broker is too old for this client") as refused:
        await client.admin.brokers.list()
    assert not isinstance(refused.value, InvalidArgument)


@pytest.mark.parametrize("handshake_with", [HTTP], indirect=True, ids=["http"])
async def test_one_right_address_is_enough(handshake_with: str, broker: ScriptedBroker) -> None:
    async with connect(f"{handshake_with},{broker.address}") as client:
        await first_use(client)


@pytest.mark.parametrize("handshake_with", [HTTP], indirect=True, ids=["http"])
async def test_a_broker_that_is_away_is_waited_for_beside_a_wrong_address(
    handshake_with: str, broker: ScriptedBroker
) -> None:
    await broker.stop()
    async with connect(f"{handshake_with},{broker.address}", timeout=0.3) as client:
        with pytest.raises(ClusterUnavailable):
            await client.admin.topics.list()


@pytest.mark.parametrize(
    ("servers", "meant"),
    [("::1:7650", "[::1]:7650"), ("a:1,http://b:7650", "b:7650"), ("a:0", "a:7650")],
)
def test_an_address_that_cannot_be_is_refused_before_anything_is_tried(servers: str, meant: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        connect(servers)
    assert f"such as {meant} (server=`" in str(refused.value)
