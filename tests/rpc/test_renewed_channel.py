"""A channel between servers goes on when their certificates are replaced."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from prometheus_client import CollectorRegistry

from magnetar.node.authorization import Rule, certificates_only
from magnetar.node.certificates import KeyPair, new_authority
from magnetar.node.rpc import Context, ServerStream, Service
from magnetar.node.server import InternalPort
from magnetar.node.tls import ServerCertificate
from magnetar.rpc.renewed_channel import RenewedChannel
from magnetar.v1 import broker_pb2
from testing.certificate_files import write_certificate

RESOLVE = "/magnetar.v1.BrokerService/Resolve"


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


async def resolve(_request: bytes, context: Context) -> bytes:
    return context.caller.principal.encode()


async def produce(stream: ServerStream) -> None:
    while await stream.read() is not None:
        await stream.write(stream.caller.principal.encode())


@pytest.fixture
async def address(authority: KeyPair, tmp_path: Path) -> AsyncIterator[str]:
    certificate = ServerCertificate(write_certificate(tmp_path / "server", authority, "127.0.0.1"), CollectorRegistry())
    service = Service(
        broker_pb2.DESCRIPTOR.services_by_name["BrokerService"],
        {"Resolve": resolve, "Produce": produce},
        {"Resolve": Rule.TOPIC, "Produce": Rule.PRODUCE},
    )
    port = InternalPort("127.0.0.1:0", "127.0.0.1", certificate)
    server, address = await port.serve([service], certificates_only("test"))
    yield address
    await server.stop(0)


async def test_the_next_call_has_the_new_certificate_and_open_streams_go_on(
    authority: KeyPair, tmp_path: Path, address: str
) -> None:
    folder = write_certificate(tmp_path / "client", authority, role="broker")
    certificate = ServerCertificate(folder, CollectorRegistry())
    channel = RenewedChannel(address, certificate.channel_tls)
    stream = channel.stream_stream("/magnetar.v1.BrokerService/Produce")()
    for _ in range(2):
        await stream.write(b"")
        assert await stream.read() == b"broker"
        write_certificate(folder, authority, role="operator/ann")
        certificate.reload()
        assert await channel.unary_unary(RESOLVE)(b"", timeout=20) == b"operator:ann"
    await stream.write(b"")
    assert await stream.read() == b"broker"
    await channel.close()
    assert await stream.code() is grpc.StatusCode.CANCELLED
