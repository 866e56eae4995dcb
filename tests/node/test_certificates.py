"""The port for servers: a certificate of the cluster's CA says who calls."""

import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest

from magnetar.node.authorization import Authorizer, Caller, PortKind, Resource, Rule
from magnetar.node.rpc import Context, Service
from magnetar.node.server import serve
from magnetar.rpc.channel import error_of
from magnetar.v1 import broker_pb2

DESCRIPTOR = broker_pb2.DESCRIPTOR.services_by_name["BrokerService"]


class Authority:
    """A CA in a folder. `openssl` makes the keys."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._run("req", "-x509", *NEW_KEY, "-subj", "/CN=test CA", "-keyout", "ca.key", "-out", "ca.crt")
        self.certificate = (folder / "ca.crt").read_bytes()

    def issue(self, uri: str) -> tuple[bytes, bytes]:
        """Key and certificate of 127.0.0.1 with this identity."""
        self._run("req", *NEW_KEY, "-subj", "/CN=test", "-keyout", "tls.key", "-out", "tls.csr")
        (self._folder / "names").write_text(f"subjectAltName=IP:127.0.0.1,URI:{uri}\n")
        issuer = ("-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial")
        self._run("x509", "-req", "-in", "tls.csr", *issuer, "-out", "tls.crt", "-extfile", "names")
        return (self._folder / "tls.key").read_bytes(), (self._folder / "tls.crt").read_bytes()

    def _run(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self._folder, check=True, capture_output=True)


NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


async def resolve(_request: bytes, context: Context) -> bytes:
    return context.caller.principal.encode()


async def authenticate(_token: str, _caller: Caller) -> Caller:
    pytest.fail("at this port no token counts")


def allow(_caller: Caller, _rule: Rule, _resource: Resource | None) -> None:
    return None


@pytest.fixture
async def port(authority: Authority) -> AsyncIterator[int]:
    pair = authority.issue("spiffe://test/broker")
    credentials = grpc.ssl_server_credentials([pair], authority.certificate, require_client_auth=True)
    server = await serve(
        [Service(DESCRIPTOR, {"Resolve": resolve}, {"Resolve": Rule.TOPIC})],
        "127.0.0.1:0",
        authorizer=Authorizer("test", authenticate, allow),
        port_kind=PortKind.SERVERS,
        credentials=credentials,
    )
    yield server.port
    await server.stop(0)


async def call(authority: Authority, port: int, uri: str) -> bytes:
    key, certificate = authority.issue(uri)
    credentials = grpc.ssl_channel_credentials(authority.certificate, key, certificate)
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        request = channel.unary_unary("/magnetar.v1.BrokerService/Resolve")
        response: bytes = await request(b"", metadata=(("authorization", "Bearer x"),), timeout=20)
        return response


@pytest.mark.process
async def test_a_certificate_says_who_calls(authority: Authority, port: int) -> None:
    assert await call(authority, port, "spiffe://test/bookie") == b"bookie"
    assert await call(authority, port, "spiffe://test/operator/ann") == b"operator:ann"


@pytest.mark.process
async def test_another_cluster_has_no_access_even_with_the_same_ca(authority: Authority, port: int) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call(authority, port, "spiffe://production/broker")
    error = error_of(caught.value)
    assert error is not None
    assert "names no server or operator of this cluster: cluster=`test`" in error.message
    assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
